// Chooses what is shown: the filter, folded targets, and the first items of long lists.

// Items shown of a list until the user asks for all.
const FIRST = 8;

// The lists that are shown in full.
const unabridged = new Set();
// For each target that the user has folded or unfolded, whether it is open.
const unfolded = new Map();

// `LUN 1` is one word, which `LUN 10` does not contain.
const searchable = text => text.toLowerCase().replace(/\blun\s+(\d+)\b/g, "lun#$1#");
const filterWords = () => searchable(at("filter").value).split(/\s+/).filter(Boolean);

function matches(...texts) {
  const all = searchable(texts.filter(Boolean).join(" "));
  return filterWords().every(word => all.includes(word));
}

const nodesOf = lun => lun.timeline?.flatMap(period => [period.node, period.relay]) ?? [];

// Whether the filter names the node that uses a LUN now.
function isHeld({ lun }) {
  const { node, relay } = lun.timeline?.at(-1) ?? {};
  return filterWords().some(word => [node, relay].some(name => name?.toLowerCase().includes(word)));
}

// The snapshots of a selected target that one of its selected LUNs has.
function selectSnapshots({ target, luns }) {
  const numbers = new Set(luns.map(({ lun }) => lun.number));
  return (known.snapshots?.snapshots ?? []).filter(own => own.target === target.name && own.files.some(file => numbers.has(file.number)));
}

// The problems that the server has reported, and the requests of this page that have failed.
const allProblems = () => [
  ...known.status.problems,
  ...known.snapshots?.unreadable ?? [],
  ...[...failures.values()].map(text => ({ lun: null, severe: false, text })),
];

const urgency = problems => problems.some(own => own.severe) ? 2 : Math.min(problems.length, 1);
const urgentFirst = items => items.sort((one, other) => urgency(other.problems) - urgency(one.problems));

// The targets and LUNs that match the filter, each with its problems. First come those that a node in the filter
// holds, and then those with problems.
function selectTargets() {
  const problems = groupBy(allProblems(), problem => problem.lun);
  const sessions = groupBy(known.sessions.sessions, session => session.target);
  const select = target => {
    const entry = lun => {
      const name = `${target.name}/${lun.number}`;
      return { target, lun, name, problems: problems.get(name) ?? [] };
    };
    const hosts = lun => (sessions.get(target.name) ?? []).filter(own => own.luns.includes(lun.number)).map(own => own.node);
    const all = [...target.luns, ...target.failed_luns].map(entry);
    const luns = all.filter(({ lun, name }) => matches(name, `LUN ${lun.number}`, target.alias, lun.path, lun.summary, ...nodesOf(lun), ...hosts(lun)));
    urgentFirst(luns).sort((one, other) => isHeld(other) - isHeld(one));
    return { target, luns, total: all.length, hasHeld: luns.some(isHeld), problems: luns.flatMap(own => own.problems) };
  };
  const targets = known.status.targets.map(select);
  const selected = targets.filter(({ target, luns }) => luns.length || matches(target.name, target.alias));
  return urgentFirst(selected).sort((one, other) => other.hasHeld - one.hasHeld);
}

// The items of the list `key` to show, and the button that shows all or fewer.
function abridge(key, items, noun) {
  if (items.length <= FIRST) return [items, null];
  const isFull = unabridged.has(key);
  const button = make("button", "more", isFull ? "Show fewer" : `Show all ${count(items.length, noun)}`);
  return [isFull ? items : items.slice(0, FIRST), withData(button, { list: key })];
}
