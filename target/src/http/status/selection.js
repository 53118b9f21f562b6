// Chooses what is shown: the LUNs that the filter finds, folded targets, and the first items of long lists.

// Items shown of a list until the user asks for all.
const FIRST = 8;

// The lists that are shown in full.
const unabridged = new Set();
// For each target that has been open or that the user has folded, whether it is open.
const unfolded = new Map();
// The same for the present filter only, so that a search leaves the page as it was.
const unfoldedByFilter = new Map();

const folds = () => filterWords().length ? unfoldedByFilter : unfolded;

// Whether a selected target shows its LUNs. Once it is open, only the user folds it.
function isUnfolded({ target, problems }, isSmall) {
  const opensItself = isSmall || problems.length > 0 || filterWords().length > 0;
  if (opensItself && !folds().has(target.name)) folds().set(target.name, true);
  return folds().get(target.name) ?? false;
}

// A LUN that could not be opened has only its number, path and reason.
const isServed = lun => lun.health !== undefined;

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
  const reservations = new Map(known.reservations?.luns.map(own => [own.lun, own]));
  function entryOf(target, lun) {
    const name = `${target.name}/${lun.number}`;
    const entry = { target, lun, name, problems: problems.get(name) ?? [] };
    const hosts = (sessions.get(target.name) ?? []).filter(own => own.luns.includes(lun.number)).map(own => own.node);
    return { ...entry, terms: termsOf(entry, hosts, reservations.get(name)) };
  }
  const entries = known.status.targets.flatMap(target => [...target.luns, ...target.failed_luns].map(lun => entryOf(target, lun)));
  const found = groupBy(findLuns(entries), entry => entry.target);
  const selected = [];
  for (const target of known.status.targets) {
    const luns = urgentFirst(found.get(target) ?? []).sort((one, other) => isHeld(other) - isHeld(one));
    const total = target.luns.length + target.failed_luns.length;
    const isWanted = total ? luns.length > 0 : matches(target.name, target.alias);
    if (isWanted) selected.push({ target, luns, total, hasHeld: luns.some(isHeld), problems: luns.flatMap(own => own.problems) });
  }
  return urgentFirst(selected).sort((one, other) => other.hasHeld - one.hasHeld);
}

// The items of the list `key` to show, and the button that shows all or fewer.
function abridge(key, items, noun) {
  if (items.length <= FIRST) return [items, null];
  const isFull = unabridged.has(key);
  const button = make("button", "more", isFull ? "Show fewer" : `Show all ${count(items.length, noun)}`);
  return [isFull ? items : items.slice(0, FIRST), withData(button, { key, list: key })];
}
