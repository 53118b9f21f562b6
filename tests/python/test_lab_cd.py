"""Linux uses a CD-ROM LUN. This is one test, because a boot takes seconds."""

import subprocess

# `labelled LABEL` waits until udev has found that label, or none. It does not open the drive.
HELPERS = """
labelled() {
    for _ in {1..200}; do
        [[ $(udevadm info --query=property --property=ID_FS_LABEL --value $DISK) == "$1" ]] && return
        sleep 0.2
    done
    udevadm info --query=property $DISK
    return 1
}
"""


def make_iso(directory, label, size):
    (directory / "name").write_text(label)
    iso = directory / f"{label}.iso"
    subprocess.run(
        ["xorriso", "-as", "mkisofs", "-quiet", "-R", "-V", label, "-o", iso, directory / "name"], check=True
    )
    with iso.open("r+b") as file:
        file.seek(size - 4)
        file.write(b"last")
    return iso


def test_linux_mounts_and_sees_media_changes(lunkeep_target, lunkeep_nodes, tmp_path):
    # The second image is too large for the addresses of a CD.
    cd, dvd = make_iso(tmp_path, "FIRST", 1 << 20), make_iso(tmp_path, "SECOND", 5 << 30)
    url = lunkeep_target.add_image(cd, type="cd").url
    lun = f"{lunkeep_target.name}/{url.rpartition('/')[2]}"
    (node,) = lunkeep_nodes(1, url)

    def run(script):
        return node.run(HELPERS + script, 300, check=True).output

    def has_medium():
        return lunkeep_target.request("GET", "/v1/status")["targets"][0]["luns"][-1]["medium"]

    def check_medium(iso, profile):
        run(f"labelled {iso.stem}")
        properties = run("udevadm info --query=property $DISK").split()
        wanted = [f"ID_CDROM_MEDIA_{profile}=1", "ID_CDROM_MEDIA_TRACK_COUNT_DATA=1", "ID_FS_TYPE=iso9660"]
        assert set(wanted) <= set(properties)
        script = """
            blockdev --getss --getsize64 $DISK
            mount -o ro $DISK /mnt; cat /mnt/name; umount /mnt; echo
            dd if=$DISK bs=2048 skip=$(($(blockdev --getsize64 $DISK) / 2048 - 1)) status=none | tail -c 4
        """
        assert run(script).split() == ["2048", str(iso.stat().st_size), iso.stem, "last"]

    assert run("echo $DISK").strip() == "/dev/sr0"
    # On other systems, udev turns polling on at boot.
    run("echo 500 >/sys/block/sr0/events_poll_msecs")
    check_medium(cd, "CD")
    assert node.run("dd if=/dev/zero of=$DISK bs=2048 count=1 conv=fsync").code != 0
    run("udevadm settle")

    # udev locks the drive. Linux notices both changes by polling, and does not load the ejected medium again.
    lunkeep_target.request("POST", "/v1/luns/eject", lun=lun, force=True)
    run("labelled ''")
    assert "no medium" in node.run("cat $DISK").output.lower()
    assert not has_medium()
    lunkeep_target.request("POST", "/v1/luns/insert", lun=lun, path=dvd)
    check_medium(dvd, "DVD")

    run("udevadm settle; /usr/lib/udev/cdrom_id --eject-media $DISK; labelled ''")
    assert not has_medium()
    run("sg_start --load $DISK")
    assert has_medium()
    check_medium(dvd, "DVD")
    assert "I/O error" not in run("dmesg")
