// Shows one row for each node that is logged in, with its sessions as the detail.

function showSessions(targets) {
  const selected = new Set(targets.map(own => own.target.name));
  const nodes = groupBy(known.sessions.sessions, session => session.node ?? short(session.initiator));
  const isFenced = node => nodes.get(node).some(own => own.fenced);
  const isWanted = node => matches(node) || nodes.get(node).some(own => selected.has(own.target));
  const names = [...nodes.keys()].filter(isWanted).sort().sort((one, other) => isFenced(other) - isFenced(one));
  const [shown, more] = abridge("nodes", names, "initiator");
  const none = make("p", "soft", nodes.size ? "Nothing matches the filter." : "No initiator is logged in.");
  fill(at("sessions"), shown.length ? [...shown.map(node => nodeRow(node, nodes.get(node))), more] : [none]);
}

function nodeRow(node, sessions) {
  const fenced = sessions.filter(own => own.fenced).map(own => own.group ? `fenced from ${own.group}` : "fenced");
  const relays = new Set(sessions.map(own => own.relays_for).filter(Boolean));
  const addresses = new Set(sessions.map(own => own.peer.replace(/:\d+$/, "")));
  const summary = make("div", "line",
    swatch(node),
    make("b", "name", node),
    ...[...new Set(fenced)].map(text => withData(tag(text, "bad"), { fenced: node })),
    ...[...relays].map(owner => tag(`relays for ${owner}`, "warn")),
    make("span", "soft name", `${count(sessions.length, "session")} from ${[...addresses].join(", ")}`));
  return withData(make("div", "row", disclosure(node, [summary], sessions.map(sessionDetail))), { key: node, node });
}

function sessionDetail(session) {
  const facts = [
    `session ${session.session}` + (session.group ? ` for ${session.group}` : "") + (session.fenced ? ", fenced" : ""),
    `${session.initiator},i,${session.isid}`,
    session.target ? `to ${short(session.target)}` : "discovery",
    `from ${session.peer} since ${clock(session.since)}`,
    count(session.commands, "command") + (session.failed ? ` (${session.failed} failed)` : ""),
    `read ${bytes(session.bytes_read)}, written ${bytes(session.bytes_written)}`,
  ];
  return withData(make("p", "", facts.join(" · ")), { session: session.session });
}
