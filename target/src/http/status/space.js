// Shows the free space of each file system beside what its thin disks may still take.

function showSpace() {
  const all = known.status.file_systems ?? [];
  at("space").hidden = !all.length;
  fill(at("file-systems"), all.map(fileSystemRow));
}

function fileSystemRow({ path, size: total, free, may_grow: mayGrow }) {
  const figures = make("div", "line",
    make("span", "", `${bytes(free)} free of ${bytes(total)}`),
    make("span", mayGrow > free ? "warn" : "soft", `thin disks may still take ${bytes(mayGrow)}`));
  return withData(make("div", "row", make("b", "name", path), figures), { key: path, fileSystem: path });
}
