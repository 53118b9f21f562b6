// The administrator's controls. Each opens a dialog, and changes nothing until that is confirmed.

let mayChange = false;

function control(label, name, subject) {
  if (!mayChange) return null;
  const button = make("button", "", label);
  // In a dialog, the default type would submit the form.
  button.type = "button";
  return withData(button, { key: name, control: name, subject: JSON.stringify(subject) });
}

// Each offer is a label, a control, and the server's reason to refuse it, if it has one.
function controls(subject, offers) {
  if (!mayChange) return null;
  const buttons = offers.filter(([, , refusal]) => !refusal).map(([label, name]) => control(label, name, subject));
  const refused = groupBy(offers.filter(([, , refusal]) => refusal), ([, , refusal]) => refusal);
  const reasons = [...refused].map(([reason, all]) =>
    withData(make("span", "soft small name", `Cannot ${all.map(([label]) => label.toLowerCase()).join(" or ")}: ${reason}.`), { refusal: "" }));
  return withData(make("div", "line controls", ...buttons, ...reasons), { key: "controls" });
}

// A LUN's entry in `/v1/luns`, if that has arrived.
const listingOf = name => known.space?.luns.find(own => `${own.target}/${own.number}` === name);

// A LUN's entry in the status.
function statusOf(name) {
  for (const target of known.status.targets) {
    const lun = [...target.luns, ...target.failed_luns].find(own => `${target.name}/${own.number}` === name);
    if (lun) return lun;
  }
  return null;
}

// What the controls of a LUN know of it. Their dialogs refuse to act on another disk.
function subjectOf(name, lun, listed = listingOf(name)) {
  // The list of LUNs may be older than the status, and still be about an image that has been rescued.
  const rescue = listed?.path === lun.path ? rescuePath(listed) : undefined;
  return { lun: name, path: lun.path, size: lun.size, isServed: isServed(lun), rescue };
}

const withoutFile = text => !known.status.has_config_file && `The server has no configuration file, so ${text}`;
const movesForGood = path =>
  withoutFile(`a command line that names ${fileName(path)} will no longer start it. This change is permanent: use the new path from now on.`);

// The snapshots of a LUN, without those that backups take for themselves.
const snapshotsOf = lun => (known.snapshots?.snapshots ?? [])
  .filter(({ target, name, files }) => !/^backup(-[0-9a-f]{8}){2}$/.test(name) && files.some(file => `${target}/${file.number}` === lun))
  .map(own => own.name);

function growControl({ lun, path, size: now }) {
  const largest = listingOf(lun)?.size_max ?? undefined;
  const caption = largest ? `New size, at most ${size(largest)}` : "New size";
  return {
    title: `Grow ${lunTitle(lun)}`,
    effect: `${fileName(path)} has ${size(now)}. It cannot be shrunk again.`,
    fields: [sizeField(caption, Math.min(2 * now, largest ?? SIZE_MAX), true)],
    confirm: "Grow LUN",
    request: form => ["/v1/luns/grow", { lun, size: sizeOf(form, largest) }],
  };
}

function removeControl({ lun, path, isServed, rescue }) {
  const dialog = {
    title: `Remove ${lunTitle(lun)}`,
    effect: `Hosts will lose access to this LUN. ${path} is kept, and can be added again.`,
    warning: withoutFile("the LUN returns at the next start if the command line names it."),
    affectsHosts: true,
    overrides: { force: "Remove it anyway" },
    confirm: "Remove LUN",
    isDestructive: true,
    request: () => ["/v1/luns/remove", { lun }],
  };
  if (!isServed) return { ...dialog, effect: `The server will no longer try to serve ${path}. No file is deleted.`, users: null, affectsHosts: false };
  if (!rescue) return dialog;
  return {
    ...dialog,
    effect: `${path} was deleted or replaced, so removing the LUN destroys the only copy of its data. Rescue the data first.`,
    overrides: { force: "Remove it anyway, and lose its data" },
    offered: ["force"],
    confirm: "Remove LUN and lose its data",
  };
}

function reopenControl({ lun, path, isServed }) {
  return {
    title: `${isServed ? "Reopen" : "Serve"} ${lunTitle(lun)}`,
    effect: isServed ? `${path} is closed and opened again. Sessions and reservations stay.` : `The server tries again to open ${path}.`,
    users: isServed && { lun },
    overrides: { force: "Reopen it anyway: every host has unmounted it" },
    confirm: isServed ? "Reopen LUN" : "Try again",
    request: () => ["/v1/luns/reopen", { lun }],
  };
}

// `overrides` has the caption of each checkbox with which the server lets the user override a refusal.
// A control that `affectsHosts` shows them, and the server refuses it if they have changed since.
// `load` fetches other facts than those users, and `submit` sends the request in a way of its own.
const CONTROLS = {
  add: addControl,
  clone: cloneControl,
  grow: growControl,
  convert: convertControl,
  rescue: convertControl,
  "cancel-copy": cancelCopyControl,
  reopen: reopenControl,
  clear: clearControl,
  rename: ({ lun, path }) => ({
    title: `Rename the image of ${lunTitle(lun)}`,
    effect: "Its snapshots and state move with it, and hosts see the same disk.",
    warning: movesForGood(path),
    fields: [pathField("New name, or a path on the same file system", path)],
    confirm: "Rename image",
    request: form => ["/v1/luns/rename", { lun, path: beside(path, form.path) }],
  }),
  remove: removeControl,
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
