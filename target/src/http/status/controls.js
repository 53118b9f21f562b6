// The administrator's controls. Each opens a dialog, and changes nothing until that is confirmed.

const UNITS = { MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40 };
// Finding the LUNs of a snapshot reads files, which may be slow.
const USERS_LIMIT = 30000;
const READING_PAUSE = 700;

let mayChange = false;
// The control whose dialog is open.
let chosen = null;

function control(label, name, subject) {
  if (!mayChange) return null;
  return withData(make("button", "", label), { control: name, subject: JSON.stringify(subject) });
}

// Each offer is a label, a control, and the server's reason to refuse it, if it has one.
function controls(subject, offers) {
  if (!mayChange) return null;
  const buttons = offers.filter(([, , refusal]) => !refusal).map(([label, name]) => control(label, name, subject));
  const refused = groupBy(offers.filter(([, , refusal]) => refusal), ([, , refusal]) => refusal);
  const reasons = [...refused].map(([reason, all]) =>
    withData(make("span", "soft small name", `Cannot ${all.map(([label]) => label.toLowerCase()).join(" or ")}: ${reason}.`), { refusal: "" }));
  return make("div", "line controls", ...buttons, ...reasons);
}

const input = properties => Object.assign(make("input"), { autocomplete: "off" }, properties);
const field = (caption, ...inputs) => make("label", "line", make("span", "caption soft", caption), ...inputs);
const pathField = (caption, value) => field(caption, input({ name: "path", value, required: true }));

function sizeField(caption, size, required) {
  const unit = Object.keys(UNITS).findLast(name => size >= UNITS[name]) ?? "MiB";
  const options = Object.keys(UNITS).map(name => new Option(name, name, false, name === unit));
  const select = Object.assign(make("select", "", ...options), { name: "unit", ariaLabel: "unit" });
  const value = Math.ceil(size / UNITS[unit]);
  return field(caption, input({ name: "size", type: "number", min: 0, step: "any", value, required }), select);
}

// Whole MiB suit every block size.
const sizeOf = ({ size, unit }) => size ? Math.ceil(size * UNITS[unit] / UNITS.MiB) * UNITS.MiB : undefined;

function formatField() {
  const options = [new Option("detect it", ""), new Option("raw", "raw")];
  return field("Format", Object.assign(make("select", "", ...options), { name: "format" }));
}

// A relative path starts in the directory of `present`.
const beside = (present, path) => path.startsWith("/") ? path : present.replace(/[^/]*$/, "") + path;

const withoutFile = text => !known.status.has_config_file && `The server has no configuration file, so ${text}`;
const movesForGood = path =>
  withoutFile(`a command line that names ${fileName(path)} will no longer start it. This change is permanent: use the new path from now on.`);

// The snapshots of a LUN, without those that backups take for themselves.
const snapshotsOf = lun => (known.snapshots?.snapshots ?? [])
  .filter(({ target, name, files }) => !/^backup(-[0-9a-f]{8}){2}$/.test(name) && files.some(file => `${target}/${file.number}` === lun))
  .map(own => own.name);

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

// `overrides` has the caption of each checkbox with which the server lets the user override a refusal.
// A control that `affectsHosts` shows them, and the server refuses it if they have changed since.
const CONTROLS = {
  add({ target }) {
    const luns = known.status.targets.flatMap(own => own.name === target ? own.luns : []);
    const sibling = luns.find(lun => lun.path.startsWith("/"))?.path ?? "/";
    return {
      title: "Add a LUN",
      effect: `${target} will serve the image.`,
      warning: withoutFile("the LUN lasts only until the server stops."),
      fields: [
        pathField("Path of the image on the server", sibling.replace(/[^/]*$/, "new.vhdx")),
        sizeField("Size, if the image does not exist yet", UNITS.GiB, false),
        formatField(),
      ],
      overrides: { force: "Add it anyway: the hosts have removed the old disk" },
      confirm: "Add LUN",
      request: form => ["/v1/luns", { target, path: form.path, size: sizeOf(form), format: form.format || undefined }],
    };
  },
  grow: ({ lun, path, size: now }) => ({
    title: `Grow ${lunTitle(lun)}`,
    effect: `${fileName(path)} has ${size(now)}. It cannot be shrunk again.`,
    fields: [sizeField("New size", 2 * now, true)],
    confirm: "Grow LUN",
    request: form => ["/v1/luns/grow", { lun, size: sizeOf(form) }],
  }),
  convert({ lun, path }) {
    const snapshots = snapshotsOf(lun);
    const staying = ` Its ${count(snapshots.length, "snapshot")} (${briefly(snapshots)}) will stay with that file, and the new one will have none.`;
    return {
      title: `Convert ${lunTitle(lun)}`,
      effect: `The LUN is copied while it is in use, and then served from the new file. ${fileName(path)} is kept.${snapshots.length ? staying : ""}`,
      warning: movesForGood(path),
      fields: [pathField("New file, ending in .vhdx, .vhd, .qcow2 or .raw", path.replace(/(\.\w+)?$/, "-new.vhdx"))],
      overrides: { leave_snapshots: "Convert it anyway, and leave its snapshots with the original" },
      offered: snapshots.length ? ["leave_snapshots"] : [],
      // The page cannot delete snapshots, which is the server's advice.
      refusals: { leave_snapshots: "the LUN has snapshots; tick the box to leave them with the original" },
      confirm: "Convert LUN",
      request: form => ["/v1/luns/convert", { lun, path: beside(path, form.path) }],
    };
  },
  rename: ({ lun, path }) => ({
    title: `Rename the image of ${lunTitle(lun)}`,
    effect: "Its snapshots and state move with it, and hosts see the same disk.",
    warning: movesForGood(path),
    fields: [pathField("New name, or a path on the same file system", path)],
    confirm: "Rename image",
    request: form => ["/v1/luns/rename", { lun, path: beside(path, form.path) }],
  }),
  remove: ({ lun, path }) => ({
    title: `Remove ${lunTitle(lun)}`,
    effect: `Hosts will lose access to this LUN. ${path} is kept, and can be added again.`,
    warning: withoutFile("the LUN returns at the next start if the command line names it."),
    affectsHosts: true,
    overrides: { force: "Remove it anyway" },
    confirm: "Remove LUN",
    isDestructive: true,
    request: () => ["/v1/luns/remove", { lun }],
  }),
  delete: ({ lun, path }) => ({
    title: `Delete ${lunTitle(lun)}`,
    effect: `${path} will be deleted with its snapshots and reservations. This cannot be undone.`,
    affectsHosts: true,
    overrides: { force: "Delete it although it is in use" },
    confirm: "Delete LUN and its data",
    isDestructive: true,
    request: () => ["/v1/luns/delete", { lun }],
  }),
  snapshot: ({ target }) => ({
    title: "Create a snapshot",
    effect: `The snapshot covers all writable LUNs of ${target} at one instant.`,
    fields: [field("Name", input({ name: "name", placeholder: "the next free number" }))],
    confirm: "Create snapshot",
    request: form => ["/v1/snapshots", { target, name: form.name || undefined }],
  }),
  revert: ({ target, name }) => ({
    title: `Revert to snapshot ${name}`,
    effect: "Every disk that has this snapshot will lose all data that no snapshot holds.",
    disksLabel: "Erases changes on",
    affectsHosts: true,
    users: { target, snapshot: name },
    overrides: { force: "Revert although a LUN is in use", partial: "Revert the LUNs that have the snapshot anyway" },
    confirm: "Revert and lose changes",
    isDestructive: true,
    request: () => ["/v1/snapshots/revert", { target, name }],
  }),
};

function offerOverride(name) {
  const caption = chosen.overrides?.[name];
  if (!caption || at("change").elements[name]) return;
  at("overrides").append(make("label", "", input({ name, type: "checkbox" }), ` ${caption}`));
}

const sentence = text => text.replace(/^[a-z]+\b(?![./:-])/, word => word[0].toUpperCase() + word.slice(1)).replace(/\.?$/, ".");

const askUsers = own => get(`/v1/users?${new URLSearchParams(own.users)}`, USERS_LIMIT);

// Shows what a confirmation will cover. No tick outlasts the facts for which it was given.
function showFacts(own, facts) {
  own.facts = facts;
  const users = facts && own.affectsHosts ? userLines(facts, own.disksLabel) : [];
  at("effect").replaceChildren(make("p", "", own.effect), ...users, own.warning ? make("p", "warn", own.warning) : "");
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

async function openDialog({ control, subject }) {
  const about = JSON.parse(subject);
  const own = chosen = { users: about.lun && { lun: about.lun }, ...CONTROLS[control](about), about };
  at("dialog-title").textContent = own.title;
  at("fields").replaceChildren(...own.fields ?? []);
  showFacts(own, null);
  at("problem").textContent = "";
  at("confirm").textContent = own.confirm;
  at("confirm").className = own.isDestructive ? "danger" : "primary";
  // Nothing is changed before the user has seen whom that affects.
  at("confirm").disabled = Boolean(own.users);
  at("cancel").textContent = "Cancel";
  at("dialog").showModal();
  if (!own.users) return;
  try {
    const facts = await askUsers(own);
    if (own !== chosen) return;
    refuseOtherDisk(own, facts);
    showFacts(own, facts);
    at("confirm").disabled = false;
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
  if (!own.affectsHosts || facts.fingerprint === own.facts.fingerprint) return;
  if (own === chosen) showFacts(own, facts);
  throw new Unseen("the disks or their users have changed, so nothing was done. Check them and confirm again");
}

// An override that only a refusal has explained holds only while the server gives the same refusal.
async function postOverride(own, path, request) {
  try {
    await post(path, { ...request, force: false });
  } catch (error) {
    if (error.overriddenBy !== "force") throw error;
    if (error.message === own.refusal) return post(path, request);
    own.refusal = error.message;
    if (own === chosen) at("change").elements.force.checked = false;
    throw new Unseen(error.message);
  }
}

async function submit(own, path, request) {
  if (!own.users) return request.force ? postOverride(own, path, request) : post(path, request);
  await refuseUnseen(own);
  try {
    await post(path, { ...request, fingerprint: own.affectsHosts && own.facts.fingerprint });
  } catch (error) {
    // The facts may have changed between the two requests.
    if (error.status === 409 && own.affectsHosts) await refuseUnseen(own);
    throw error;
  }
}

async function confirmDialog() {
  const own = chosen;
  const form = Object.fromEntries(new FormData(at("change")));
  const [path, request] = own.request(form);
  for (const name of Object.keys(own.overrides ?? {})) request[name] = name in form;
  at("confirm").disabled = true;
  // A request that has been sent completes even if the dialog is closed.
  at("cancel").textContent = "Close";
  try {
    await submit(own, path, request);
    if (own === chosen) at("dialog").close();
  } catch (error) {
    const advice = error.advice ? ` ${sentence(error.advice)}` : "";
    const reason = own.refusals?.[error.overriddenBy];
    const text = (reason ? sentence(reason) : sentence(error.message) + advice) + (error instanceof Silent ? " Look at the events before you try again." : "");
    if (own !== chosen) return void failures.set("change", `${own.title}: ${text}`);
    at("problem").textContent = text;
    if (error.overriddenBy) own.refusal = error.message;
    offerOverride(error.overriddenBy);
    if (!at("dialog").open) at("dialog").showModal();
    // The second click of a double click must not confirm the new facts.
    if (error instanceof Unseen) await sleep(READING_PAUSE);
    if (own === chosen) at("confirm").disabled = error instanceof Outdated;
  }
}
