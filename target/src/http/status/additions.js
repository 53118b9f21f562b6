// The controls that make new LUNs: from an image, or as clones of a LUN.

const REUSED_NUMBER = { force: "Add it anyway: the hosts have removed the old disk" };

function addControl({ target }) {
  const luns = known.status.targets.flatMap(own => own.name === target ? own.luns : []);
  const sibling = luns.find(lun => isFile(lun.path) || isRbd(lun.path))?.path ?? "/";
  return {
    title: "Add a LUN",
    effect: `${target} will serve the image.`,
    warning: withoutFile("the LUN lasts only until the server stops."),
    fields: [
      pathField("Path of the image on the server", sibling.replace(/[^/]*$/, isRbd(sibling) ? "new" : "new.vhdx")),
      sizeField("Size", UNITS.GiB, false),
      Object.assign(make("p", "soft small", SIZE_IF_NEW), { id: "size-note", role: "status" }),
      formatField(),
    ],
    overrides: REUSED_NUMBER,
    confirm: "Add LUN",
    request: form => ["/v1/luns", { target, path: form.path, size: sizeOf(form), format: form.format || undefined }],
    changed: checkImage,
    submit: addLun,
  };
}

const SIZE_IF_NEW = "The size applies only if the image does not exist yet.";

// Says whether the size applies to the path that was just entered. A dry run without a size passes only if the image
// exists.
function checkImage(own, name) {
  if (name !== "path" && name !== "format") return;
  const form = formValues();
  const request = { target: own.about.target, path: form.path, format: form.format || undefined, dry_run: true };
  async function check() {
    const exists = await post("/v1/luns", request).then(() => true, () => false);
    if (own !== chosen) return;
    at("size-note").textContent = exists ? "This image exists, so the size does not apply." : SIZE_IF_NEW;
    at("size-note").className = exists ? "warn small" : "soft small";
  }
  // One at a time, because a dry run locks the image and a LUN number.
  own.checking = Promise.resolve(own.checking).then(check);
}

async function addLun(own, path, request) {
  await own.checking;
  const answer = await submitChecked(own, path, request);
  const isSizeIgnored = request.size !== undefined && request.size !== answer.size;
  notify(answer, [
    { text: answer.warning && sentence(answer.warning), kind: "warn" },
    { text: isSizeIgnored && `The image existed already, so the size did not apply. It has ${size(answer.size)}.` },
  ]);
  return answer;
}

function clonePath(path) {
  if (isRbd(path)) return `${path.replace(/@.*/, "")}-clone`;
  // The clone of a VHD is a VHD. Every other format can be the source of a VHDX.
  return isFile(path) ? renamed(path, path.endsWith(".vhd") ? "-clone.vhd" : "-clone.vhdx") : "";
}

function cloneControl({ lun, path }) {
  const snapshots = snapshotsOf(lun);
  const contents = [new Option("as it is now", ""), ...snapshots.map(name => new Option(`snapshot ${name}`, name))];
  function request(form) {
    const copies = Number(form.count);
    const clone = { path: beside(path, form.path) };
    return ["/v1/luns/clone", { source: lun, lun: clone, snapshot: form.snapshot || undefined, count: copies > 1 ? copies : undefined }];
  }
  return {
    title: `Clone ${lunTitle(lun)}`,
    effect: `A clone is a new LUN of this target that starts with the content of ${fileName(path)}. ` +
      "A writable LUN first gets a snapshot, which its clones share.",
    warning: withoutFile("the clone is served only until the server stops."),
    fields: [
      pathField("New image", clonePath(path)),
      snapshots.length > 0 && field("Content", Object.assign(make("select", "", ...contents), { name: "snapshot" })),
      field("How many; several get numbered names", input({ name: "count", type: "number", min: 1, value: 1, required: true })),
    ],
    overrides: REUSED_NUMBER,
    confirm: "Clone LUN",
    request,
    submit: cloneLun,
  };
}

async function cloneLun(own, path, request) {
  const answer = await submitChecked(own, path, request);
  notify(answer, [
    { text: answer.warning && sentence(answer.warning), kind: "warn" },
    { text: answer.clones.length > 1 && `This is the first of ${answer.clones.length} new clones.` },
  ]);
  return answer;
}
