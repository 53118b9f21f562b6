// Draws which node has used each reserved LUN, over time.

// Holders kept for each LUN, which bounds a page that stays open.
const HOLDERS_MAX = 500;
// Distances between the ticks of the time axis, in seconds.
const STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200, 86400];

// For each subject `TARGET LUN NUMBER`, the changes of its holder, oldest first.
const lanes = new Map();

function noteHolder(subject, time, node) {
  const lane = lanes.get(subject) ?? [];
  if ((lane.at(-1)?.node ?? null) === node) return false;
  if (node) colour(node);
  lanes.set(subject, [...lane, { time, node }].slice(-HOLDERS_MAX));
  return true;
}

// The subject of a LUN that several targets export lists them all.
const places = subject => subject.split(", ");
const lunsByPlace = () => new Map(targets.flatMap(target => target.luns.map(lun => [`${target.name} LUN ${lun.number}`, lun])));

// A reservation that is older than the server's events has none of its own.
function noteCurrentHolders() {
  const luns = lunsByPlace();
  const known = new Set([...lanes.keys()].flatMap(places).map(place => luns.get(place)?.naa));
  for (const [place, lun] of luns) {
    if (!known.has(lun.naa) && noteHolder(place, serverTime(), lun.used_by)) known.add(lun.naa);
  }
}

function showLanes() {
  const luns = lunsByPlace();
  const shown = [...lanes].filter(([subject]) => places(subject).some(place => luns.has(place)));
  at("timeline").hidden = !shown.length;
  if (!shown.length) return;
  const to = Math.max(serverTime(), ...shown.map(([, lane]) => lane.at(-1).time));
  const from = Math.min(to - 10000, ...shown.map(([, lane]) => lane[0].time));
  const position = time => (time - from) / (to - from) * 100;
  shown.sort(([one], [other]) => one.localeCompare(other, [], { numeric: true }));
  const rows = shown.flatMap(([subject, lane]) => {
    const place = places(subject).find(own => luns.has(own));
    const label = `${targets.length > 1 ? short(place) : `LUN ${luns.get(place).number}`} · ${fileName(luns.get(place).path)}`;
    const cells = lane.map((part, n) => part.node && holderCell(part, lane[n + 1]?.time, position));
    return [make("span", "name", label), withData(make("div", "bar", ...cells), { lane: subject })];
  });
  fill(at("lanes"), [...rows, timeAxis(from, to, position)]);
}

function holderCell({ time, node }, until, position) {
  const cell = withData(make("span", "", node), { node });
  cell.style.left = `min(${position(time)}%, 100% - 3px)`;
  cell.style.right = `${until ? 100 - position(until) : 0}%`;
  cell.style.background = colour(node);
  cell.title = `${node}, ${clock(time)} to ${until ? clock(until) : "now"}`;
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
