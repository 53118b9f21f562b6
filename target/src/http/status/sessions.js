// Shows one row for each node that is logged in, with its sessions as the detail.

function showSessions({ sessions }) {
  const nodes = new Map();
  for (const session of sessions) {
    const node = session.node ?? short(session.initiator);
    nodes.set(node, [...nodes.get(node) ?? [], session]);
  }
  const rows = [...nodes.keys()].sort().map(node => nodeRow(node, nodes.get(node)));
  fill(at("sessions"), rows.length ? rows : [make("p", "soft", "No initiator is logged in.")]);
}

function nodeRow(node, sessions) {
  const fenced = sessions.filter(own => own.fenced).map(own => own.group ? `fenced from ${own.group}` : "fenced");
  const addresses = new Set(sessions.map(own => own.peer.replace(/:\d+$/, "")));
  const summary = make("div", "line",
    swatch(node),
    make("b", "name", node),
    ...[...new Set(fenced)].map(text => withData(tag(text, "bad"), { fenced: node })),
    make("span", "soft name", `${count(sessions.length, "session")} from ${[...addresses].join(", ")}`));
  return withData(make("div", "row", disclosure(node, [summary], sessions.map(sessionDetail))), { node });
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
