// Takes the user to a LUN, and says there what has become of a change.

// For each LUN, the outcome of its latest change, until the user dismisses it.
const notices = new Map();
// The LUN that a change has just made, until a status has it.
let awaited = null;

// Shows `lines` below the LUN `lun` for as long as it is served from `path`. Each is `{ text, kind }`.
function notify({ lun, path }, lines) {
  const shown = lines.filter(line => line.text);
  if (shown.length) notices.set(lun, { path, lines: shown });
  else notices.delete(lun);
}

function noticeRow({ lun, name }) {
  const notice = notices.get(name);
  if (notice?.path !== lun.path) return null;
  const lines = notice.lines.map(line => make("p", `name ${line.kind ?? ""}`, line.text));
  const row = make("div", "notice", ...lines, withData(make("button", "", "Dismiss"), { dismiss: name }));
  row.setAttribute("role", "status");
  return withData(row, { key: `notice of ${name}`, notice: name });
}

const rowOf = lun => [...at("luns").querySelectorAll("[data-lun]")].find(own => own.dataset.lun === lun);

// Opens the row of a LUN, wherever it is hidden, and gives it the focus.
function reveal(lun) {
  const target = lun.replace(/\/\d+$/, "");
  if (!rowOf(lun)) {
    at("filter").value = "";
    unfolded.set(target, true);
    show();
  }
  if (!rowOf(lun)) {
    unabridged.add("targets").add(`LUNs of ${target}`);
    show();
  }
  const row = rowOf(lun);
  if (!row) return;
  if (row instanceof HTMLDetailsElement) row.open = true;
  row.scrollIntoView({ block: "center" });
  focusOn(row);
}

function revealAwaited() {
  const isAwaited = target => target.luns.some(lun => `${target.name}/${lun.number}` === awaited.lun && lun.path === awaited.path);
  if (!awaited || !known.status.targets.some(isAwaited)) return;
  const { lun } = awaited;
  awaited = null;
  // The user may have gone on to the next change.
  if (!at("dialog").open) reveal(lun);
}
