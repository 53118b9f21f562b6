// Draws which node has used each reserved LUN, over time.

// Distances between the ticks of the time axis, in seconds.
const STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200, 86400];

function showLanes(targets) {
  const used = urgentFirst(targets.flatMap(own => own.luns).filter(({ lun }) => lun.timeline?.length));
  // A disk that several targets export has one lane.
  const disks = [...groupBy(used, ({ lun }) => lun.naa).values()].map(([first]) => first);
  const [shown, more] = abridge("lanes", disks, "reserved LUN");
  at("timeline").hidden = !shown.length;
  fill(at("more-lanes"), [more]);
  if (!shown.length) return fill(at("lanes"), []);
  const to = Math.max(answered, ...shown.map(({ lun }) => Date.parse(lun.timeline.at(-1).since)));
  // Of the time before the server started, only the stored periods are known.
  const least = Math.min(10000, to - Date.parse(known.status.started));
  const from = Math.min(to - Math.max(least, 1), ...shown.map(({ lun }) => Date.parse(lun.timeline[0].since)));
  const position = time => (new Date(time) - from) / (to - from) * 100;
  const rows = shown.flatMap(({ name, lun: { path, timeline } }) => {
    const cells = timeline.map((period, n) => period.node && holderCell(period, timeline[n + 1]?.since, position));
    return [make("span", "name", `${lunTitle(name)} · ${fileName(path)}`), withData(make("div", "bar", ...cells), { lane: name })];
  });
  fill(at("lanes"), [...rows, timeAxis(from, to, position)]);
}

function holderCell({ since, node, relay, gone, silent }, until, position) {
  let text = relay ? `${node} through ${relay}` : node;
  if (silent) text += ": silent";
  if (gone) text = `${relay ?? node}: gone`;
  const classes = [(gone || silent) && "gone", relay && "relayed", !until && "now"].filter(Boolean).join(" ");
  const cell = withData(make("span", classes, text), { node });
  cell.style.left = `min(${position(since)}%, 100% - 3px)`;
  cell.style.right = `${until ? 100 - position(until) : 0}%`;
  cell.style.setProperty("--node", colour(node));
  cell.title = `${text}, ${clock(since)} to ${until ? clock(until) : "now"}`;
  return cell;
}

function timeAxis(from, to, position) {
  const width = (at("lanes").lastChild ?? at("lanes")).clientWidth;
  const wanted = (to - from) / 1000 / Math.max(2, width / 90);
  const step = 1000 * (STEPS.find(own => own >= wanted) ?? Math.ceil(wanted / 86400) * 86400);
  // Ticks fall on round local times.
  const zone = new Date(to).getTimezoneOffset() * 60000;
  const ticks = [];
  for (let time = Math.ceil((from - zone) / step) * step + zone; time < to; time += step) {
    const pixel = position(time) / 100 * width;
    if (pixel < 30 || pixel > width - 65) continue;
    const tick = make("span", "", step >= 86400000 ? day(time) : clock(time));
    tick.style.left = `${position(time)}%`;
    ticks.push(tick);
  }
  return make("div", "axis", ...ticks, make("span", "now", "now"));
}
