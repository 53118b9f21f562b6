// Chooses what is shown: the filter, folded targets, and the first items of long lists.

// Items shown of a list until the user asks for all.
const FIRST = 8;

// The lists that are shown in full.
const unabridged = new Set();
// For each target that the user has folded or unfolded, whether it is open.
const unfolded = new Map();

const filterWords = () => at("filter").value.toLowerCase().split(/\s+/).filter(Boolean);

function matches(...texts) {
  const all = texts.filter(Boolean).join(" ").toLowerCase();
  return filterWords().every(word => all.includes(word));
}

const nodesOf = lun => lun.timeline?.flatMap(period => [period.node, period.relay]) ?? [];

// The problems that the server has reported, and the requests of this page that have failed.
const allProblems = () => [
  ...known.status.problems,
  ...known.snapshots?.unreadable ?? [],
  ...[...failures.values()].map(text => ({ lun: null, severe: false, text })),
];

const urgency = problems => problems.some(own => own.severe) ? 2 : Math.min(problems.length, 1);
const urgentFirst = items => items.sort((one, other) => urgency(other.problems) - urgency(one.problems));

// The targets and LUNs that match the filter, each with its problems. Those with problems come first.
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
    const luns = all.filter(({ lun, name }) => matches(name, target.alias, lun.path, lun.summary, ...nodesOf(lun), ...hosts(lun)));
    return { target, luns: urgentFirst(luns), problems: luns.flatMap(own => own.problems) };
  };
  const targets = known.status.targets.map(select);
  return urgentFirst(targets.filter(({ target, luns }) => luns.length || matches(target.name, target.alias)));
}

// The items of the list `key` to show, and the button that shows all or fewer.
function abridge(key, items, noun) {
  if (items.length <= FIRST) return [items, null];
  const isFull = unabridged.has(key);
  const button = make("button", "more", isFull ? "Show fewer" : `Show all ${count(items.length, noun)}`);
  return [isFull ? items : items.slice(0, FIRST), withData(button, { list: key })];
}
