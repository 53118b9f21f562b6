// Lists the server's sentence for each event, newest first, with the SCSI terms as the detail.

// Events kept of each sort, so that routine ones never displace the others.
const KEPT = 200;

function addEvents(events) {
  const all = [...known.events, ...events];
  const latest = isRoutine => all.filter(event => event.routine === isRoutine).slice(-KEPT);
  known.events = [...latest(true), ...latest(false)].sort((one, other) => one.number - other.number);
}

function showEvents(targets) {
  // An event's subject is a target, `TARGET/NUMBER`, or a list of `TARGET LUN NUMBER`.
  const selected = new Set(targets.flatMap(own => own.luns.map(lun => lun.name)));
  const isOfSelected = ({ subject }) => subject.split(", ").some(place => selected.has(place.replace(" LUN ", "/")));
  // A snapshot of several LUNs has one event, whose subject is their target, or empty.
  const snapshots = filterWords().length ? targets.flatMap(selectSnapshots) : [];
  const isOfSnapshot = ({ subject, text }) =>
    snapshots.some(({ target, name }) => [target, ""].includes(subject) && `${text} `.includes(`snapshot ${name} `));
  const isWanted = event => matches(event.summary, event.subject) || isOfSelected(event) || isOfSnapshot(event);
  const events = known.events.filter(event => (at("routine").checked || !event.routine) && isWanted(event));
  const shown = new Map([...at("events").children].map(item => [item.dataset.key, item]));
  const items = events.reverse().map(event => {
    const key = `${known.status.started} ${event.number}`;
    return shown.get(key) ?? withData(eventItem(event), { key });
  });
  // An item that stays is not touched, so that it keeps its selection and its place in the scrolled list.
  const wanted = new Set(items);
  for (const item of shown.values()) if (!wanted.has(item)) item.remove();
  items.forEach((item, n) => item.isConnected || at("events").insertBefore(item, at("events").children[n] ?? null));
  at("no-events").hidden = items.length > 0;
}

function eventItem(event) {
  const needsTarget = known.status.targets.length > 1 && event.subject;
  const sentence = make("span", "name",
    withData(make("span", "", event.summary), { summary: "" }),
    needsTarget && make("span", "soft", ` · ${short(event.subject.split(/[ /]/)[0])}`));
  const detail = [
    event.text,
    event.subject && `on ${event.subject}`,
    event.user && `changed by ${event.user}`,
    event.initiator && `by ${event.initiator}`,
    event.ownership && `holder now ${event.holder ?? "nobody"}`,
  ];
  const summary = make("div", "line unbroken", make("time", "soft", clock(event.time)), sentence);
  return make("li", event.routine ? "routine" : event.kind, disclosure(event.number, [summary], detail));
}
