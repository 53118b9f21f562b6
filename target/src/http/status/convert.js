// The control that copies a served LUN to a new file: to change its format or place, or to rescue a deleted image.

const PROGRESS_PAUSE = 500;

// For each LUN that this page has asked to stop copying, a promise of whether that has worked.
const cancellations = new Map();

// Asks the server to stop copying a LUN, so that the conversion's own request does not take its end for a failure.
function cancelCopy(lun) {
  const answer = post("/v1/luns/convert", { lun, cancel: true });
  cancellations.set(lun, answer.then(() => true, () => false));
  return answer;
}

function convertControl({ lun, path, rescue, advised }) {
  const snapshots = snapshotsOf(lun);
  const listed = `${count(snapshots.length, "snapshot")} (${briefly(snapshots)})`;
  const used = listingOf(lun)?.disk_usage;
  const original = isFile(path)
    ? `${fileName(path)} is kept, and goes on using ${used ? bytes(used) : "its space"} until you delete it on the server.`
    : `${path} is left as it is.`;
  const dialog = {
    title: `Convert ${lunTitle(lun)}`,
    effect: `The LUN is copied while it is in use, and then served from the new file. ${original}`,
    warning: movesForGood(path),
    fields: [pathField("New file, ending in .vhdx, .vhd, .qcow2 or .raw", rescue ?? advised ?? (isFile(path) ? renamed(path, "-new.vhdx") : ""))],
    overrides: { leave_snapshots: "Convert it anyway, and leave its snapshots with the original" },
    offered: snapshots.length ? ["leave_snapshots"] : [],
    // The page cannot delete snapshots, which is the server's advice.
    refusals: { leave_snapshots: "the LUN has snapshots; tick the box to leave them with the original" },
    confirm: "Convert LUN",
    request: form => ["/v1/luns/convert", { lun, path: beside(path, form.path) }],
    submit: convertWithProgress,
  };
  if (!rescue) {
    if (snapshots.length) dialog.effect += ` Its ${listed} will stay with that file, and the new one will have none.`;
    return dialog;
  }
  return {
    ...dialog,
    title: `Rescue the data of ${lunTitle(lun)}`,
    effect: `${fileName(path)} was deleted or replaced, and its data is lost when the server stops. ` +
      "The data is copied to a new file, from which the LUN is then served. The new file has no snapshots.",
    overrides: {},
    offered: [],
    confirm: "Rescue data",
    request: form => ["/v1/luns/convert", { lun, path: beside(path, form.path), leave_snapshots: true }],
  };
}

// For a copy whose dialog is closed, or that someone else has started.
function cancelCopyControl({ lun, path }) {
  return {
    title: `Cancel the copying of ${lunTitle(lun)}`,
    effect: `The copy is discarded, and the LUN is still served from ${fileName(path)}.`,
    users: null,
    dismiss: "Go on copying",
    confirm: "Cancel copying",
    request: () => ["/v1/luns/convert", { lun, cancel: true }],
    submit: () => cancelCopy(lun),
  };
}

// Shows how far the copy is, until `running` is aborted.
async function followProgress(own, running) {
  const target = own.about.lun.replace(/\/\d+$/, "");
  while (!running.aborted && own === chosen) {
    // The conversion's own request reports any failure.
    const list = await get(`/v1/luns?${new URLSearchParams({ target })}`, FILES_LIMIT).catch(() => null);
    const progress = list?.luns.find(listed => `${target}/${listed.number}` === own.about.lun)?.progress;
    if (typeof progress === "number" && !running.aborted && own === chosen) showProgress(own, progress);
    await sleep(PROGRESS_PAUSE);
  }
}

function showProgress(own, progress) {
  const isFirst = at("progress").hidden;
  at("progress").hidden = false;
  at("copied").value = progress;
  at("copied-text").textContent = own.isCancelling ? "Cancelling…" : `${percent(progress)} copied. If you close this dialog, the copying goes on.`;
  at("stop").disabled = Boolean(own.isCancelling);
  // Not the button that cancels, which a second press of Enter would hit.
  if (isFirst) at("progress").focus();
}

// Cancels the conversion of the open dialog.
async function cancelConversion() {
  const own = chosen;
  own.isCancelling = true;
  at("progress").focus();
  showProgress(own, at("copied").value);
  try {
    await cancelCopy(own.about.lun);
  } catch (error) {
    own.isCancelling = false;
    if (own === chosen) at("problem").textContent = sentence(error.message);
  }
}

async function convertWithProgress(own, path, request) {
  const running = new AbortController();
  const used = listingOf(request.lun)?.disk_usage;
  cancellations.delete(request.lun);
  followProgress(own, running.signal);
  try {
    const answer = await submitChecked(own, path, request);
    notify(answer, conversionLines(answer, used));
    return answer;
  } catch (error) {
    if (!await cancellations.get(request.lun)) throw error;
    notify(own.about, [{ text: `The conversion was cancelled. The LUN is still served from ${own.about.path}.` }]);
    return own.about;
  } finally {
    running.abort();
    if (own === chosen) at("progress").hidden = true;
  }
}

// What has become of the original, which `used` that many bytes.
function conversionLines({ path, original, leftovers, rescued }, used) {
  if (rescued) return [{ text: `The data is safe in ${path}.` }];
  const space = used ? `, and still uses ${bytes(used)}` : "";
  return [
    { text: `The original, ${original}, is kept${space}. This LUN no longer reads or writes it.` },
    { text: leftovers.length > 0 && `To free its space, delete on the server: ${leftovers.join(", ")}` },
  ];
}
