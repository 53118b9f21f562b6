// The administrator's controls. Each opens a dialog, and changes nothing until that is confirmed.

const UNITS = { MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40 };
// Finding the LUNs of a snapshot reads files, which may be slow.
const USERS_LIMIT = 30000;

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

// Asks the server whom a change would affect.
async function affected(query) {
  const { targets, hosts, in_use } = await get(`/v1/users?${new URLSearchParams(query)}`, USERS_LIMIT);
  const list = (noun, names) => make("p", "", make("b", "", `${noun}${names.length === 1 ? "" : "s"}: `), names.join(", "));
  const lines = [list("Target", targets.map(short)), hosts.length ? list("Logged-in host", hosts) : make("p", "", "No host is logged in.")];
  return { lines, overrides: in_use ? ["force"] : [] };
}

// `overrides` has the caption of each checkbox with which the server lets the user override a refusal.
const CONTROLS = {
  add({ target }) {
    const luns = known.status.targets.flatMap(own => own.name === target ? own.luns : []);
    const sibling = luns.find(lun => lun.path.startsWith("/"))?.path ?? "/";
    return {
      title: "Add a LUN",
      effect: `${target} will serve the image. If the server has a configuration file, the LUN is saved there; otherwise it lasts until the server stops.`,
      fields: [
        pathField("Path of the image on the server", sibling.replace(/[^/]*$/, "new.vhdx")),
        sizeField("Size, if the image does not exist yet", UNITS.GiB, false),
      ],
      overrides: { force: "Add it anyway: the hosts have removed the old disk" },
      confirm: "Add LUN",
      request: form => ["/v1/luns", { target, path: form.path, size: sizeOf(form) }],
    };
  },
  grow: ({ lun, path, size: now }) => ({
    title: `Grow ${lunTitle(lun)}`,
    effect: `${fileName(path)} has ${size(now)}. It cannot be shrunk again.`,
    fields: [sizeField("New size", 2 * now, true)],
    confirm: "Grow LUN",
    request: form => ["/v1/luns/grow", { lun, size: sizeOf(form) }],
  }),
  convert: ({ lun, path }) => ({
    title: `Convert ${lunTitle(lun)}`,
    effect: `The LUN is copied while it is in use, and then served from the new file. ${fileName(path)} is kept.`,
    fields: [pathField("New file, ending in .vhdx, .vhd, .qcow2 or .raw", path.replace(/(\.\w+)?$/, "-new.vhdx"))],
    overrides: { leave_snapshots: "Convert it anyway, and leave its snapshots with the original" },
    confirm: "Convert LUN",
    request: form => ["/v1/luns/convert", { lun, path: form.path }],
  }),
  rename: ({ lun, path }) => ({
    title: `Rename the image of ${lunTitle(lun)}`,
    effect: "Its snapshots and state move with it, and hosts see the same disk.",
    fields: [pathField("New path, on the same file system", path)],
    confirm: "Rename image",
    request: form => ["/v1/luns/rename", { lun, path: form.path }],
  }),
  delete: ({ lun, path }) => ({
    title: `Delete ${lunTitle(lun)}`,
    effect: `${path} will be deleted with its snapshots and reservations. This cannot be undone.`,
    users: { lun },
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
    effect: "The LUNs that have this snapshot will lose all data that no snapshot holds.",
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

async function openDialog({ control, subject }) {
  const about = JSON.parse(subject);
  const own = chosen = { ...CONTROLS[control](about), about };
  at("dialog-title").textContent = own.title;
  at("effect").replaceChildren(make("p", "", own.effect));
  at("fields").replaceChildren(...own.fields ?? []);
  at("overrides").replaceChildren();
  at("problem").textContent = "";
  at("confirm").textContent = own.confirm;
  at("confirm").className = own.isDestructive ? "danger" : "primary";
  // Nothing is destroyed before the user has seen whom that affects.
  at("confirm").disabled = Boolean(own.users);
  at("cancel").textContent = "Cancel";
  at("dialog").showModal();
  if (!own.users) return;
  try {
    const { lines, overrides } = await affected(own.users);
    if (own !== chosen) return;
    at("effect").append(...lines);
    overrides.forEach(offerOverride);
    at("confirm").disabled = false;
  } catch (error) {
    if (own === chosen) at("problem").textContent = sentence(`cannot tell whom this affects: ${error.message}`);
  }
}

// The LUN's number may have gone to another disk while the dialog was open.
const isOutdated = ({ lun, path }) =>
  lun && !known.status.targets.some(target => target.luns.some(own => `${target.name}/${own.number}` === lun && own.path === path));

async function confirmDialog() {
  const own = chosen;
  const form = Object.fromEntries(new FormData(at("change")));
  const [path, request] = own.request(form);
  for (const name of Object.keys(own.overrides ?? {})) request[name] = name in form;
  at("confirm").disabled = true;
  // A request that has been sent completes even if the dialog is closed.
  at("cancel").textContent = "Close";
  try {
    if (isOutdated(own.about)) throw new Error("this LUN has changed meanwhile; close the dialog and look again");
    await post(path, request);
    if (own === chosen) at("dialog").close();
  } catch (error) {
    const text = sentence(error.message) + (error instanceof Silent ? " Look at the events before you try again." : "");
    if (own !== chosen) return void failures.set("change", `${own.title}: ${text}`);
    at("problem").textContent = text;
    offerOverride(error.overriddenBy);
    at("confirm").disabled = false;
    if (!at("dialog").open) at("dialog").showModal();
  }
}
