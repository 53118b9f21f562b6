//! Copying disks out of OVA archives (virtual appliances).

use std::fs;

use super::shell::{Shell, suggested_commands};

fn shell() -> Option<Shell> {
    Shell::with(&["qemu-img", "qemu-nbd", "tar", "gzip", "xz"])
}

/// Writes `a.ovf`, with a CD image, an empty disk, and one disk for each entry of `files`. An entry holds the
/// XML attributes of the disk's `File` element.
fn describe(shell: &Shell, files: &[&str]) {
    let each = |element: &dyn Fn(usize, &str) -> String| -> String {
        files.iter().enumerate().map(|(index, file)| element(index, file)).collect()
    };
    let descriptor = format!(
        "\u{feff}<?xml version='1.0'?>\n<Envelope xmlns='urn:ovf' xmlns:ovf='urn:ovf'>\
         <References><File ovf:id='cd' ovf:href='seed.iso'/>{}</References>\
         <DiskSection><Disk ovf:diskId='empty' ovf:capacity='1'/>{}</DiskSection></Envelope>",
        each(&|index, file| format!("<File ovf:id='f{index}' {file}/>")),
        each(&|index, _| format!("<Disk ovf:diskId='d{index}' ovf:fileRef='f{index}'/>")),
    );
    fs::write(shell.at("a.ovf"), descriptor).unwrap();
    fs::write(shell.at("seed.iso"), "seed").unwrap();
}

#[test]
#[ignore = "system tier"]
fn single_disk_ova_can_be_converted_and_served() {
    let Some(shell) = shell() else { return };
    shell.ok("qemu-img convert -f raw -O vmdk -o subformat=streamOptimized want.raw 'disk (1).vmdk'");
    describe(&shell, &["ovf:href='disk%20(1).vmdk'"]);
    for (sum, format) in [("sha1sum", "ustar"), ("sha256sum", "gnu"), ("sha512sum", "pax")] {
        shell.ok(&format!(
            "{sum} --tag a.ovf seed.iso disk*.vmdk > a.mf; tar --format={format} -cf a.ova a.ovf a.mf seed.iso disk*.vmdk"
        ));
        shell.converts("a.ova");
    }
    shell.ok("tar -cJf b.ova.xz ./a.ovf ./disk*.vmdk");
    shell.converts("b.ova.xz");
    describe(&shell, &["ovf:href='packed.vmdk' ovf:compression='gzip'"]);
    shell.ok("gzip < 'disk (1).vmdk' > packed.vmdk; tar -cf c.ova a.ovf packed.vmdk");
    shell.converts("c.ova");
    let error = shell.refused("lunkeep-target serve --check --disk a.ova", "OVA");
    let [serve, convert] = suggested_commands(&error)[..] else { panic!("{error}") };
    shell.ok(&format!("{convert}; qemu-img compare -f vhdx -F vmdk a.ova.vhdx disk*.vmdk; rm a.ova.vhdx"));
    shell.assert_serves_expected(shell.serve(serve), 1);
}

#[test]
#[ignore = "system tier"]
fn manifest_is_verified() {
    let Some(shell) = shell() else { return };
    describe(&shell, &["ovf:href='d.raw'"]);
    let sums = r"cp want.raw d.raw; sha256sum --tag a.ovf d.raw | sed 's/ (/(/; s/) =/)=/; s/$/\r/' > a.mf";
    let pack = "tar -cf a.ova a.ovf d.raw a.mf";
    shell.ok(&format!("{sums}; {pack}"));
    shell.converts("a.ova");
    for (change, reason) in [
        ("printf x | dd of=d.raw bs=1 seek=3000000 conv=notrunc", "\"d.raw\" does not match its digest"),
        ("echo >> a.ovf", "\"a.ovf\" does not match its digest"),
        ("sha256sum --tag a.ovf > a.mf", "no digest of \"d.raw\""),
        ("sha256sum --tag seed.iso >> a.mf", "lacks \"seed.iso\""),
        ("md5sum --tag d.raw > a.mf", "no SHA1, SHA256 or SHA512 digest"),
        ("for n in 1 2 3; do sha1sum --tag d.raw; done >> a.mf", "too many digests"),
    ] {
        shell.ok(&format!("{sums}; {change}; {pack}"));
        shell.assert_copy_refused("a.ova", reason);
    }
}

#[test]
#[ignore = "system tier"]
fn multi_disk_ova_is_refused_and_suggested_command_works() {
    let Some(shell) = shell() else { return };
    describe(&shell, &["ovf:href='one.vmdk'", "ovf:href='t w o.vmdk'"]);
    shell.ok("qemu-img convert -f raw -O vmdk -o subformat=streamOptimized want.raw one.vmdk; cp one.vmdk 't w o.vmdk'
              tar -cf a.ova a.ovf *.vmdk; gzip -k a.ova");
    for name in ["a.ova", "a.ova.gz"] {
        shell.ok("rm *.vmdk");
        let error = shell.assert_copy_refused(name, "has 2 disks");
        let [extract] = suggested_commands(&error)[..] else { panic!("{error}") };
        shell.ok(extract);
        shell.converts("one.vmdk");
        shell.converts("'t w o.vmdk'");
    }
}

#[test]
#[ignore = "system tier"]
fn broken_appliance_is_refused() {
    let Some(shell) = shell() else { return };
    describe(&shell, &["ovf:href='want.raw'"]);
    shell.ok("tar -cf whole.ova a.ovf want.raw");
    for len in [300, 600, 1024, 1100, 1 << 20, 4 << 20] {
        shell.copy_prefix("whole.ova", "a.ova", |_| len);
        shell.assert_copy_refused("a.ova", "truncated");
    }
    shell.ok(
        "ln -s want.raw link.raw; qemu-img create -q -f qcow2 -o extended_l2=on -b want.raw -F raw sub.qcow2
              qemu-img create -q -f qcow2 -b want.raw -F raw overlay.qcow2
              qemu-img create -q -f vmdk -o subformat=monolithicFlat flat.vmdk 1M
              qemu-img create -q -f vmdk -o subformat=twoGbMaxExtentSparse split.vmdk 1M",
    );
    for (files, members, reason) in [
        (&[][..], "a.ovf want.raw", "no disk"),
        (&[], "want.raw", "no .ovf descriptor"),
        (&["ovf:href='want.raw' ovf:chunkSize='9'"], "a.ovf want.raw", "chunks"),
        (&["ovf:href='want.raw' ovf:size='999999999'"], "a.ovf want.raw", "is shorter"),
        (&["ovf:href='want.raw'/><Disk ovf:parentRef='base'"], "a.ovf want.raw", "only the changes"),
        (&["<"], "a.ovf", "descriptor"),
        // The following cases refer to files outside the OVA, which must not be read.
        (&["ovf:href='want.raw'"], "a.ovf", "lacks \"want.raw\""),
        (&["ovf:href='link.raw'"], "a.ovf link.raw", "regular file"),
        (&["ovf:href='overlay.qcow2'"], "a.ovf overlay.qcow2", "not found"),
        (&["ovf:href='flat.vmdk'"], "a.ovf flat.vmdk", "not found"),
        (&["ovf:href='split.vmdk'"], "a.ovf split.vmdk", "outside it"),
        (&["ovf:href='sub.qcow2'"], "a.ovf sub.qcow2", "outside it"),
    ] {
        describe(&shell, files);
        shell.ok(&format!("tar -cf a.ova {members}"));
        shell.assert_copy_refused("a.ova", reason);
    }
    // Turn a 20 MiB member into a GNU long-name entry (type `L`), which the tar library would read into
    // memory.
    shell.ok("truncate -s 20M long; tar --format=gnu -cf a.ova long a.ovf");
    shell.edit("a.ova", |bytes| {
        bytes[156] = b'L';
        bytes[148..156].fill(b' ');
        let sum: u32 = bytes[..512].iter().copied().map(u32::from).sum();
        bytes[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    });
    shell.assert_copy_refused("a.ova", "headers are too long");
}
