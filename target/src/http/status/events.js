// Lists the server's sentence for each event, newest first, with the SCSI terms as the detail.

// Events shown of each sort, so that routine ones never displace the others.
const SHOWN = 200;

function clearEvents() {
  at("events").replaceChildren();
  lanes.clear();
}

function showEvents(events) {
  const list = at("events");
  for (const event of events) {
    const isNewHolder = event.ownership && noteHolder(event.subject, Date.parse(event.time), event.used_by);
    list.prepend(eventItem(event, isNewHolder && event.used_by));
  }
  for (const sort of [".routine", ":not(.routine)"]) {
    for (const old of [...list.querySelectorAll(`li${sort}`)].slice(SHOWN)) old.remove();
  }
  filterEvents();
}

function filterEvents() {
  const all = at("routine").checked;
  at("events").classList.toggle("all", all);
  at("no-events").hidden = at("events").querySelector(all ? "li" : "li:not(.routine)") !== null;
}

function eventItem(event, isNewHolder) {
  const needsTarget = targets.length > 1 && event.subject;
  const sentence = make("span", "name",
    withData(make("span", "", event.summary), { summary: "" }),
    needsTarget && make("span", "soft", ` · ${short(event.subject.split(/[ /]/)[0])}`));
  const detail = [
    event.text,
    event.subject && `on ${event.subject}`,
    event.initiator && `by ${event.initiator}`,
    event.ownership && `holder now ${event.holder ?? "nobody"}`,
  ];
  const summary = make("div", "line unbroken", make("time", "soft", clock(event.time)), sentence);
  const classes = [event.kind, event.routine && "routine", isNewHolder && "holder"].filter(Boolean).join(" ");
  return withData(make("li", classes, disclosure(event.number, [summary], detail)), { number: event.number });
}
