// Shows each target with its LUNs and snapshots.

const HEALTH = {
  ok: ["ok", "good"],
  low_space: ["low on space", "warn"],
  out_of_space: ["out of space", "bad"],
  stalled: ["stalled", "bad"],
  failed: ["failed", "bad"],
};

// The key in `HEALTH`. Writes that fail for lack of space are no state of their own on the server.
const stateOf = report => report?.state === "low_space" && report.out_of_space ? "out_of_space" : report?.state;

function showTargets(targets) {
  const byName = (list, name) => new Map(list?.map(own => [name(own), own]));
  const details = {
    reservations: byName(known.reservations?.luns, own => own.lun),
    space: byName(known.space?.luns, own => `${own.target}/${own.number}`),
  };
  const isSmall = targets.length === 1 || targets.flatMap(own => own.luns).length <= FIRST;
  const [shown, more] = abridge("targets", targets, "target");
  const blocks = shown.map(own => targetBlock(own, isUnfolded(own, isSmall), details));
  const none = filterWords().length ? "Nothing matches the filter." : "No target is served.";
  fill(at("luns"), blocks.length ? [...blocks, more] : [make("p", "soft", none)]);
}

function targetBlock({ target, luns, total, problems }, isOpen, details) {
  const usage = luns.map(({ name }) => details.space.get(name));
  const used = usage.reduce((sum, own) => sum + (own?.disk_usage ?? 0) + (own?.snapshot_usage ?? 0), 0);
  const facts = [
    target.alias,
    (luns.length < total ? `${luns.length} of ` : "") + count(total, "LUN"),
    count(target.sessions, "session"),
    used > 0 && `${bytes(used)} used`,
    target.redirect && `redirected to ${target.redirect.to}`,
  ];
  const heading = withData(make("button", "heading",
    make("span", `target state ${problemKind(problems)}`, make("span", "", target.name)),
    make("span", "soft name", facts.filter(Boolean).join(" · "))), { fold: target.name });
  heading.setAttribute("aria-expanded", isOpen);
  const content = isOpen ? targetContent(target, luns, details) : [];
  return withData(make("div", "block", heading, ...content), { key: target.name, target: target.name });
}

function targetContent(target, luns, details) {
  const [shown, moreLuns] = abridge(`LUNs of ${target.name}`, luns, "LUN");
  const taken = selectSnapshots({ target, luns });
  const roots = taken.filter(snapshot => !taken.some(other => other.name === snapshot.parent));
  const tree = roots.flatMap(root => snapshotRows(taken, root, 0, luns));
  const [snapshots, moreSnapshots] = abridge(`snapshots of ${target.name}`, tree, "snapshot");
  const subject = { target: target.name };
  return [
    ...shown.flatMap(own => [isServed(own.lun) ? lunRow(own, details) : unservedRow(own, details), noticeRow(own)]),
    moreLuns,
    ...snapshots,
    moreSnapshots,
    controls(subject, [["Add LUN", "add"], ["Create snapshot", "snapshot", target.snapshot_refusal]]),
  ];
}

const problemLines = problems => problems.map(own => make("div", `name ${problemKind([own])}`, problemText(own)));

function unservedRow({ lun, name, problems }, details) {
  const listed = details.space.get(name);
  const title = make("div", "line", make("b", "", `LUN ${lun.number}`), make("span", "name", fileName(lun.path)), health({ state: "failed" }));
  const advice = adviceText(listed?.trouble?.remedies ?? []) || "Put that right on the server and try again, or remove the LUN.";
  const offers = controls(subjectOf(name, lun, listed), [["Try again", "reopen"], ["Remove", "remove"]]);
  const row = make("div", "row", title, ...problemLines(problems), make("div", "soft name", advice), offers);
  // A problem's link leads here.
  row.tabIndex = -1;
  return withData(row, { key: name, lun: name });
}

// What must be done before all else for a LUN whose image was deleted.
function rescueOffer(subject) {
  const button = control("Rescue data", "rescue", subject);
  button?.classList.add("primary");
  const text = make("span", "bad name", "Its data exists only while this server runs. Rescue it before the server stops.");
  return withData(make("div", "line controls", text, button), { key: "rescue" });
}

function lunOffers(lun, listed, subject) {
  const { grow, convert, rename, delete: erase } = lun.refusals;
  const isCopying = typeof listed?.progress === "number";
  const offers = [
    isCopying && ["Cancel copying", "cancel-copy"],
    // Ceph's images reconnect by themselves, and reopening a deleted image would discard its data.
    lun.health?.state === "failed" && !lun.gateway && !subject.rescue && ["Reopen", "reopen"],
    ["Grow", "grow", grow],
    ["Clone", "clone", listed?.clone_refusal],
    !subject.rescue && !isCopying && ["Convert", "convert", convert],
    ["Rename", "rename", rename],
    hasReservations(lun) && ["Clear reservation", "clear"],
    ["Remove", "remove"],
    ["Delete", "delete", erase],
  ];
  return offers.filter(Boolean);
}

function lunRow({ lun, name, problems }, details) {
  const space = details.space.get(name);
  const title = make("div", "line",
    make("b", "", `LUN ${lun.number}`),
    make("span", "name", `${fileName(lun.path)} · ${size(lun.size)}`),
    health(lun.health));
  const tags = [
    !lun.medium && "ejected",
    lun.read_only && "read-only",
    space?.golden && `clone of ${fileName(space.golden)}`,
    typeof space?.progress === "number" && `being copied, ${percent(space.progress)}`,
    lun.erasing !== null && `being erased, ${percent(lun.erasing)}`,
    lun.counted.errors > 0 && count(lun.counted.errors, "I/O error"),
  ];
  const now = lun.timeline.at(-1);
  const kind = now?.gone || now?.silent || now?.relay ? "warn" : now?.node ? "" : "soft";
  const holder = make("span", `name ${kind}`, lun.summary ?? (lun.reserved ? "reserved" : "not reserved"));
  const usage = make("div", "line",
    swatch(lun.used_by, now?.gone),
    withData(holder, { holder: lun.holder ?? "" }),
    ...tags.map(text => tag(text)),
    withData(make("span", "soft end", activity(lun)), { activity: "" }));
  const summary = [title, usage, ...problemLines(problems.filter(own => own.text !== lun.summary))];
  const row = disclosure(name, summary, lunDetail(lun, space, details.reservations.get(name)));
  const subject = subjectOf(name, lun, space);
  if (subject.rescue) row.firstChild.after(rescueOffer(subject));
  row.append(controls(subject, lunOffers(lun, space, subject)) ?? "");
  row.className = "row";
  return withData(row, { lun: name });
}

function health(report) {
  if (!report) return null;
  const [label, kind] = HEALTH[stateOf(report)];
  const text = label + (report.since ? ` since ${clock(report.since)}` : "");
  return withData(make("span", `state ${kind}`, text), { health: report.state });
}

function activity(lun) {
  const rate = rates.get(lun.naa);
  if (!rate) return "";
  const busy = [rate.read && `read ${bytes(rate.read)}/s`, rate.write && `write ${bytes(rate.write)}/s`].filter(Boolean);
  // A stalled LUN moves no data either.
  const waiting = lun.health?.state === "stalled" && `${count(lun.tasks, "command")} waiting`;
  return busy.join(" · ") || waiting || "idle";
}

function lunDetail({ path, format, size, chain, claim, gateway, tasks }, space, reservation) {
  const registration = own => `${own.node}: ${own.initiator},i,${own.isid}, key ${own.key}` +
    (own.holds ? ", holder" : "") + (own.logged_in ? "" : ", not logged in");
  const snapshots = space?.snapshot_usage ? `, and its snapshots ${bytes(space.snapshot_usage)}` : "";
  return [
    `${path}, ${format}, ${size} bytes` + (chain > 1 ? `, ${count(chain - 1, "parent image")}` : ""),
    typeof space?.disk_usage === "number" && `uses ${bytes(space.disk_usage)}${snapshots}`,
    tasks > 0 && `${count(tasks, "command")} in flight`,
    gateway && `owned by ${gateway.owner ? `gateway ${gateway.owner}` : "no gateway"}, ${gateway.access} here`,
    reservation && `${reservation.type_name ?? "no reservation"}, generation ${reservation.generation}`,
    claim && `claimed by node ${claim.node}, epoch ${claim.epoch}${claim.in_force ? "" : ", inactive"}`,
    ...(reservation?.registrations ?? []).map(registration),
  ];
}

function snapshotRows(all, { target, name, created, state, progress, current, files }, depth, luns) {
  const hidden = files.filter(file => !luns.some(({ lun }) => lun.number === file.number)).length;
  const row = make("div", "row line",
    make("span", "name", `snapshot ${name}`),
    make("time", "soft", clock(created * 1000)),
    make("span", "soft", files.length === 1 ? `of LUN ${files[0].number}` : `of ${files.length} LUNs`),
    tag(hidden && `${hidden} hidden by the filter`, "warn"),
    tag(current && "current"),
    tag(progress === null ? state !== "complete" && state : `merging, ${percent(progress)}`),
    ["complete", "partial"].includes(state) && control("Revert", "revert", { target, name }));
  row.style.paddingLeft = `${Math.min(depth, 6)}rem`;
  const children = all.filter(child => child.parent === name).flatMap(child => snapshotRows(all, child, depth + 1, luns));
  return [withData(row, { key: `snapshot ${name}`, snapshot: `${depth}/${name}` }), ...children];
}
