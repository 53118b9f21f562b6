// Finds the LUNs that the filter asks for.

// `LUN 1` is one word, which `LUN 10` does not contain.
const searchable = text => text.toLowerCase().replace(/\blun\s+(\d+)\b/g, "lun#$1#");
const filterWords = () => searchable(at("filter").value).split(/\s+/).filter(Boolean);

function matches(...texts) {
  const all = searchable(texts.filter(Boolean).join(" "));
  return filterWords().every(word => all.includes(word));
}

// Whether the filter names the node that uses a LUN now.
function isHeld({ lun }) {
  const { node, relay } = lun.timeline?.at(-1) ?? {};
  return filterWords().some(word => [node, relay].some(name => name?.toLowerCase().includes(word)));
}

// The words by which a LUN can be found. `hosts` are the nodes that are logged in and see it.
function termsOf({ target, lun, name, problems }, hosts, reservation) {
  const holders = lun.timeline?.flatMap(period => [period.node, period.relay]) ?? [];
  const registrants = reservation?.registrations.map(own => own.node) ?? [];
  const state = isServed(lun) ? stateOf(lun.health) : "failed";
  const names = [lun.path, fileName(lun.path), name, state, ...holders, ...registrants];
  const texts = [...names, `LUN ${lun.number}`, target.alias, lun.summary, HEALTH[state]?.[0], ...problems.map(own => own.text)];
  const prepare = list => list.filter(Boolean).map(searchable);
  return { names: prepare(names), texts: prepare(texts), hosts: prepare(hosts) };
}

// The ways in which a word can fit a LUN, the closest first. A node sees every LUN of its target, so that counts only
// if it has reserved none.
const FITS = [
  (terms, word) => terms.names.includes(word),
  (terms, word) => terms.hosts.includes(word),
  (terms, word) => terms.texts.some(text => text.includes(word)),
  (terms, word) => terms.hosts.some(host => host.includes(word)),
];

// The LUNs that fit `word` most closely, so that `a.vhdx` does not also find `data.vhdx`.
function closest(luns, word) {
  for (const fits of FITS) {
    const found = luns.filter(own => fits(own.terms, word));
    if (found.length) return new Set(found);
  }
  return new Set();
}

// Those of `luns` that the filter asks for. Each has its `terms`.
function findLuns(luns) {
  // A name may have spaces.
  const whole = filterWords().join(" ");
  let found = luns.filter(own => own.terms.names.includes(whole));
  if (found.length) return new Set(found);
  found = luns;
  for (const word of filterWords()) {
    const fitting = closest(luns, word);
    found = found.filter(own => fitting.has(own));
  }
  return new Set(found);
}
