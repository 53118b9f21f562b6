// Derives rates from the LUNs' counters, and draws throughput and latency.

const WINDOW = 300000;
const COUNTERS = ["reads", "read_bytes", "read_seconds", "writes", "write_bytes", "write_seconds"];
// Cluster nodes poll their coordinators with reads of fewer bytes per second than this, which count as idle.
const POLLING = 8192;
// The y axis reaches at least `least`, so that a trickle of requests does not look like load.
const THROUGHPUT = { read: "read", write: "write", least: 2 ** 20, units: [[2 ** 20, "MiB/s"], [2 ** 30, "GiB/s"]] };
const LATENCY = { read: "readLatency", write: "writeLatency", least: 1e-2, units: [[1e-3, "ms"], [1, "s"]] };

const samples = [];
let counted = null;
let rates = new Map();

// The counters of each logical unit once, by however many targets it is exported.
const countersOf = status => new Map(status.targets.flatMap(target => target.luns).map(lun => [lun.naa, lun.counted]));

function ratesOf(growths, took) {
  const sum = name => growths.reduce((all, growth) => all + growth[name], 0);
  const mean = (time, requests) => sum(requests) ? sum(time) / sum(requests) : null;
  const isReading = sum("read_bytes") / took >= POLLING;
  return {
    read: isReading ? sum("read_bytes") / took : 0,
    write: sum("write_bytes") / took,
    readLatency: isReading ? mean("read_seconds", "reads") : null,
    writeLatency: mean("write_seconds", "writes"),
  };
}

// Adds a sample, and updates the `rates` of each logical unit.
function sample(status) {
  const now = performance.now();
  const before = counted;
  // Changes cause extra refreshes, whose short intervals would show as peaks.
  if (before && now - before.now < 800) return;
  counted = { now, units: countersOf(status) };
  if (!before) return;
  const took = (now - before.now) / 1000;
  const growths = [...counted.units].map(([naa, own]) => {
    // Counters start over when a LUN is added again or the server restarts.
    const growth = name => [name, Math.max(0, own[name] - (before.units.get(naa)?.[name] ?? 0))];
    return [naa, Object.fromEntries(COUNTERS.map(growth))];
  });
  rates = new Map(growths.map(([naa, growth]) => [naa, ratesOf([growth], took)]));
  samples.push({ now, ...ratesOf(growths.map(([, growth]) => growth), took) });
  while (now - samples[0].now > WINDOW) samples.shift();
}

function showCharts() {
  chart("throughput", THROUGHPUT);
  chart("latency", LATENCY);
  const last = samples.at(-1);
  for (const kind of last ? ["read", "write"] : []) {
    const latency = last[`${kind}Latency`];
    at(kind).textContent = last[kind] ? `${bytes(last[kind])}/s` : "idle";
    at(`${kind}-latency`).textContent = latency === null ? "idle" : seconds(latency);
  }
}

function shape(tag, attributes) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  return node;
}

function chart(id, scale) {
  const peak = Math.max(scale.least, ...samples.flatMap(own => [own[scale.read] ?? 0, own[scale.write] ?? 0]));
  const [size, unit] = scale.units.findLast(([size]) => size <= peak);
  const decade = 10 ** Math.floor(Math.log10(peak / size));
  const top = [1, 2, 4, 6, 8, 10].map(step => step * decade).find(step => step >= peak / size - 1e-9);
  // The time axis grows with the data, from one minute to the whole window.
  const now = performance.now();
  const minutes = Math.min(WINDOW / 60000, Math.floor((now - (samples[0]?.now ?? now)) / 60000) + 1);
  const isIdle = samples.every(own => !own.read && !own.write);
  const picture = shape("svg", { viewBox: "0 0 300 100", preserveAspectRatio: "none", role: "img", "aria-label": id });
  picture.append(...[0, 50, 100].map(y => shape("line", { x1: 0, x2: 300, y1: y, y2: y })));
  for (const kind of isIdle ? [] : ["read", "write"]) {
    // Latency has no value without requests, and the line is then interrupted.
    const runs = [[]];
    for (const own of samples) {
      const value = own[scale[kind]];
      if (value === null) runs.push([]);
      else runs.at(-1).push(`${(300 - (now - own.now) / (minutes * 200)).toFixed(1)},${(100 - value / size / top * 100).toFixed(1)}`);
    }
    const lines = runs.filter(run => run.length).map(run => [run[0], ...run].join(" "));
    picture.append(...lines.map(points => shape("polyline", { points, class: kind })));
  }
  const labels = (classes, texts) => make("div", classes, ...texts.map(text => make("span", "", text)));
  fill(at(id), [
    labels("y", [top, top / 2, 0].map(value => `${value} ${unit}`)),
    picture,
    labels("x", [`${minutes * 60} s ago`, `${minutes * 30} s ago`, "now"]),
    ...isIdle && samples.length ? [make("span", "idle", "idle")] : [],
  ]);
}
