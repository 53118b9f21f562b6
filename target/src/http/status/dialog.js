// Opens the dialog of a control, and sends its request. A confirmation covers only what the dialog has shown.

// Finding the LUNs of a snapshot reads files, which may be slow.
const USERS_LIMIT = 30000;
const READING_PAUSE = 700;

// The control whose dialog is open.
let chosen = null;
// The button that opened the dialog, and its ancestors.
let openerTrail = [];

// The dialog's paragraphs for an answer of `/v1/users`.
function userLines({ luns, targets, hosts }, disksLabel) {
  const line = (label, text) => make("p", "", make("b", "", `${label}: `), text);
  const list = (noun, names) => line(`${noun}${names.length === 1 ? "" : "s"}`, names.join(", "));
  const title = ({ lun }) => `LUN ${fileName(lun)}`;
  const use = own => [
    own.reserved ? "reserved" : own.registered && "has registrations",
    own.writers.length && `written by ${own.writers.map(short).join(", ")}`,
  ].filter(Boolean).join(", ");
  const used = [...groupBy(luns.filter(use), use)].map(([text, all]) => `${briefly(all.map(title))} (${text})`);
  return [
    disksLabel && line(`${disksLabel} ${count(luns.length, "disk")}`, briefly(luns.map(own => `${fileName(own.path)} (${title(own)})`))),
    list("Target", targets.map(short)),
    hosts.length ? list("Logged-in host", hosts) : make("p", "", "No host is logged in."),
    used.length && line("In use", used.join("; ")),
  ].filter(Boolean);
}

function offerOverride(name) {
  const caption = chosen.overrides?.[name];
  if (!caption || at("change").elements[name]) return;
  at("overrides").append(make("label", "", input({ name, type: "checkbox" }), ` ${caption}`));
}

const askUsers = own => get(`/v1/users?${new URLSearchParams(own.users)}`, USERS_LIMIT);

function showEffect(own, lines) {
  at("effect").replaceChildren(make("p", "", own.effect), ...lines, own.warning ? make("p", "warn", own.warning) : "");
}

// Shows what a confirmation will cover. No tick outlasts the facts for which it was given.
function showFacts(own, facts) {
  own.facts = facts;
  showEffect(own, facts && own.affectsHosts ? userLines(facts, own.disksLabel) : []);
  at("overrides").replaceChildren();
  own.offered?.forEach(offerOverride);
  if (facts?.in_use) offerOverride("force");
}

// The dialog is about a disk or snapshot that is gone, so it cannot be confirmed any more.
class Outdated extends Error {}

function refuseOtherDisk({ about, facts: shown }, { luns: [disk] }) {
  if (!disk) throw new Outdated("no LUN has this snapshot any more");
  if (!about.lun) return;
  const isSame = disk.path === about.path && disk.size === about.size && (!shown || disk.identity === shown.luns[0].identity);
  if (!isSame) throw new Outdated(`this LUN has changed, and is now ${fileName(disk.path)}, ${size(disk.size)}. It may be another disk: close the dialog and look again`);
}

async function loadUsers(own) {
  const facts = await askUsers(own);
  if (own !== chosen) return;
  refuseOtherDisk(own, facts);
  showFacts(own, facts);
}

async function openDialog(button) {
  const about = JSON.parse(button.dataset.subject);
  const own = { users: about.lun && { lun: about.lun }, ...CONTROLS[button.dataset.control](about), about };
  const load = own.load ?? (own.users && loadUsers);
  chosen = own;
  // A remedy's button replaces the dialog that it is in.
  if (at("dialog").open) at("dialog").close();
  else openerTrail = trailOf(button);
  at("dialog-title").textContent = own.title;
  at("fields").replaceChildren(...own.fields?.filter(Boolean) ?? []);
  showFacts(own, null);
  clearProblem();
  at("progress").hidden = true;
  at("confirm").textContent = own.confirm;
  at("confirm").className = own.isDestructive ? "danger" : "primary";
  // Nothing is changed before the user has seen whom that affects.
  at("confirm").disabled = Boolean(load);
  at("cancel").textContent = own.dismiss ?? "Cancel";
  at("dialog").showModal();
  if (!load) return;
  try {
    await load(own);
    if (own === chosen) at("confirm").disabled = false;
  } catch (error) {
    const text = error instanceof Outdated ? error.message : `cannot tell whom this affects: ${error.message}`;
    if (own === chosen) at("problem").textContent = sentence(text);
  }
}

// The dialog now shows other facts than those that the user has confirmed.
class Unseen extends Error {}

async function refuseUnseen(own) {
  const facts = await askUsers(own);
  refuseOtherDisk(own, facts);
  // A tick that was given for cutting off hosts must not discard the only copy of the data.
  if (own.isDestructive && !own.about.rescue && rescuePath(listingOf(own.about.lun))) {
    throw new Outdated("the image has been deleted or replaced meanwhile: close the dialog and look again");
  }
  if (!own.affectsHosts || facts.fingerprint === own.facts.fingerprint) return;
  if (own === chosen) showFacts(own, facts);
  throw new Unseen("the disks or their users have changed, so nothing was done. Check them and confirm again");
}

// An override that only a refusal has explained holds only while the server gives the same refusal.
async function postOverride(own, path, request) {
  try {
    return await post(path, { ...request, force: false });
  } catch (error) {
    if (error.overriddenBy !== "force") throw error;
    if (error.message === own.refusal) return post(path, request);
    own.refusal = error.message;
    if (own === chosen) at("change").elements.force.checked = false;
    throw new Unseen(error.message);
  }
}

// Sends a request unless its disks or their users have changed, and returns the answer.
async function submitChecked(own, path, request) {
  if (own.users) await refuseUnseen(own);
  if (!own.affectsHosts) return request.force ? postOverride(own, path, request) : post(path, request);
  try {
    return await post(path, { ...request, fingerprint: own.facts.fingerprint });
  } catch (error) {
    // The facts may have changed between the two requests.
    if (error.status === 409) await refuseUnseen(own);
    throw error;
  }
}

function clearProblem() {
  at("problem").textContent = "";
  at("remedies").replaceChildren();
}

function failureText(own, error) {
  const reason = own.refusals?.[error.overriddenBy];
  if (reason) return sentence(reason);
  if (error instanceof Silent) return `${sentence(error.message)} Look at the events before you try again.`;
  const fields = own === chosen ? Object.keys(formValues()) : [];
  return `${sentence(error.message)} ${adviceText(error.remedies ?? [], fields)}`.trim();
}

async function showFailure(own, error) {
  const text = failureText(own, error);
  if (own !== chosen) return void failures.set("change", `${own.title}: ${text}`);
  at("problem").textContent = text;
  at("remedies").replaceChildren(...error.remedies?.map(remedyButton).filter(Boolean) ?? []);
  if (error.overriddenBy) own.refusal = error.message;
  offerOverride(error.overriddenBy);
  at("cancel").textContent = own.dismiss ?? "Cancel";
  if (!at("dialog").open) at("dialog").showModal();
  // The confirming button lost the focus when it was disabled.
  if (!at("fields").contains(document.activeElement)) at("problem").focus();
  // The second click of a double click must not confirm the new facts.
  if (error instanceof Unseen) await sleep(READING_PAUSE);
  if (own === chosen) at("confirm").disabled = error instanceof Outdated;
}

async function confirmDialog() {
  const own = chosen;
  const form = formValues();
  clearProblem();
  at("confirm").disabled = true;
  // A request that has been sent completes even if the dialog is closed.
  at("cancel").textContent = "Close";
  try {
    const [path, request] = own.request(form);
    for (const name of Object.keys(own.overrides ?? {})) request[name] = name in form;
    const answer = await (own.submit ?? submitChecked)(own, path, request);
    if (own !== chosen || !at("dialog").open) return;
    at("dialog").close();
    // An answer with a LUN and its image is about a row, which may be new.
    if (answer.lun && answer.path) awaited = { lun: answer.lun, path: answer.path };
  } catch (error) {
    await showFailure(own, error);
  }
}
