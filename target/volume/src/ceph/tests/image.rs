//! An image as a backend, verified with `rbd export` and `rbd diff`.

use bytes::Bytes;

use super::super::{Image, Probe};
use super::{Lab, MIB};
use crate::backend::{Backend, BackendError};
use crate::image::BlockStatus::{self, Deallocated, Mapped};
use crate::image::DiskError;

const OBJECT: u64 = 4 * MIB;

fn create(lab: &Lab, options: &str) -> Image {
    lab.tool("rbd", &format!("create ~/disk {options}"));
    lab.client().open_image("disk", 512, false).unwrap()
}

fn pattern(len: u64) -> Vec<u8> {
    let block: Vec<u8> = (1..=251).collect();
    let mut data = block.repeat(usize::try_from(len).unwrap() / block.len() + 1);
    data.truncate(usize::try_from(len).unwrap());
    data
}

fn write(image: &Image, offset: u64, data: &[u8]) {
    image.write(offset, vec![Bytes::copy_from_slice(data)], false).wait().unwrap();
}

fn part(data: &mut [u8], offset: u64, len: u64) -> &mut [u8] {
    &mut data[usize::try_from(offset).unwrap()..usize::try_from(offset + len).unwrap()]
}

/// The runs of equal block status from `offset` on, each with its end offset.
fn runs(image: &Image, mut offset: u64) -> Vec<(BlockStatus, u64)> {
    let (size, mut runs) = (image.geometry().size, Vec::new());
    while offset < size {
        let (status, len) = image.block_status(offset, size - offset).wait().unwrap();
        assert!(len > 0);
        offset += len;
        runs.pop_if(|(last, _)| *last == status);
        runs.push((status, offset));
    }
    runs
}

#[test]
#[ignore = "system tier"]
fn dropping_an_image_completes_its_writes() {
    let lab = Lab::shared();
    let client = lab.client();
    assert!(client.open_image("disk", 512, false).unwrap_err().is_not_found());
    assert!(client.create_image("disk", 2 * OBJECT).unwrap() && !client.create_image("disk", MIB).unwrap());
    let image = client.open_image("disk", 512, false).unwrap();
    assert_eq!(image.id(), lab.json("rbd", "info ~/disk")["id"]);
    assert_eq!(image.read(OBJECT - 512, 1024).wait().unwrap()[..], [0; 1024]);
    image.flush().wait().unwrap();
    let data = Bytes::from(pattern(2 * OBJECT));
    for at in (0..data.len()).step_by(96 << 10) {
        let chunk = data.slice(at..data.len().min(at + (96 << 10)));
        drop(image.write(at as u64, vec![chunk.slice(..100), Bytes::new(), chunk.slice(100..)], false));
    }
    drop((client, image));
    assert!(lab.tool("rbd", "export ~/disk -") == data);

    let image = lab.client().open_image("disk", 4096, true).unwrap();
    assert!(image.read(0, data.len()).wait().unwrap()[..] == data);
    let refused = image.write(0, vec![data.slice(..4096)], false).wait();
    assert!(matches!(refused, Err(BackendError::Storage(DiskError::ReadOnly))), "{refused:?}");
}

#[test]
#[ignore = "system tier"]
fn unmapped_ranges_read_as_zero() {
    let lab = Lab::shared();
    let (image, mut expected) = (create(&lab, "--size 16M"), pattern(4 * OBJECT));
    write(&image, 0, &expected);
    lab.tool("rbd", "snap create ~/disk@base");
    lab.tool("rbd", "clone --rbd-default-clone-format 2 ~/disk@base ~/clone");
    let clone = lab.client().open_image("clone", 512, false).unwrap();
    for (offset, len) in [(512, 512), (60 << 10, 72 << 10), (OBJECT - 1024, OBJECT + 1536)] {
        for image in [&image, &clone] {
            image.unmap(offset, len).wait().unwrap();
            image.write_zeroes(2 * OBJECT + offset, len.min(MIB), false).wait().unwrap();
        }
        part(&mut expected, offset, len).fill(0);
        part(&mut expected, 2 * OBJECT + offset, len.min(MIB)).fill(0);
    }
    assert!(lab.tool("rbd", "export ~/disk -") == expected);
    assert!(lab.tool("rbd", "export ~/clone -") == expected);
    assert_eq!(runs(&image, 0), [(Mapped, OBJECT), (Deallocated, 2 * OBJECT), (Mapped, 4 * OBJECT)]);
}

#[test]
#[ignore = "system tier"]
fn compare_and_write_works_across_object_boundaries() {
    let lab = Lab::shared();
    let (image, mut content) = (create(&lab, "--size 12M"), vec![0; 12 << 20]);
    // The first two ranges cover objects that do not exist.
    let ranges =
        [(512, 512), (2 * OBJECT - 512, 1024), (4096, 4096), (0, 255 * 4096), (OBJECT - 4096, 255 * 512)];
    for ((offset, len), byte) in ranges.into_iter().zip(1..) {
        let old = part(&mut content, offset, len);
        let attempt = |expected: &[u8]| {
            let expected = Bytes::copy_from_slice(expected);
            let data = vec![vec![byte; expected.len()].into()];
            image
                .compare_and_write(offset, vec![expected.slice(..7), expected.slice(7..)], data, false)
                .wait()
                .unwrap()
        };
        for at in [0, old.len() - 3] {
            let mut wrong = old.to_vec();
            wrong[at] ^= 0x80;
            assert_eq!(attempt(&wrong), Some(at as u64));
        }
        assert_eq!(attempt(old), None);
        old.fill(byte);
    }
    assert!(lab.tool("rbd", "export ~/disk -") == content);
}

#[test]
#[ignore = "system tier"]
fn block_status_finds_all_data() {
    const SIZE: u64 = 1100 * MIB + 512;
    let striped = "--stripe-unit 64K --stripe-count 2";
    for (options, period) in
        [("--object-size 4M", OBJECT), ("--image-feature layering", OBJECT), (striped, 2 * OBJECT)]
    {
        let lab = Lab::shared();
        let image = create(&lab, &format!("--size {SIZE}B {options}"));
        assert_eq!(image.has_exclusive_lock(), !options.contains("layering"));
        for offset in [2 * period + (68 << 10), 3 * period, SIZE - 512] {
            write(&image, offset, &[1; 512]);
        }
        let expected = [
            (Deallocated, 2 * period),
            (Mapped, 4 * period),
            (Deallocated, SIZE / period * period),
            (Mapped, SIZE),
        ];
        assert_eq!(runs(&image, 512), expected, "{options}");
        assert_eq!(runs(&image, 2 * period + 512), expected[1..], "{options}");
        assert_eq!(image.block_status(3 * period - 512, 1024).wait().unwrap(), (Mapped, 1024));

        lab.tool("rbd", "snap create ~/disk@base");
        lab.tool("rbd", "clone --rbd-default-clone-format 2 ~/disk@base ~/clone");
        let clone = lab.client().open_image("clone", 512, false).unwrap();
        // A range that is zeroed without unmapping must be reported as mapped.
        clone.write_zeroes(0, 4096, false).wait().unwrap();
        assert_eq!(runs(&clone, 0), [&[(Mapped, period)], &expected[..]].concat(), "{options}");

        // A read-only LUN gets its answers without the object map.
        for image in [&image, &clone] {
            let read_only = lab.client().attach_image(&image.id(), 512, true).unwrap();
            assert_eq!(runs(&read_only, 0), runs(image, 0), "{options}");
        }
    }
}

#[test]
#[ignore = "system tier"]
fn block_status_of_read_only_lun_leaves_exclusive_lock_free() {
    let lab = Lab::shared();
    let image = create(&lab, "--size 8M");
    write(&image, OBJECT, &[1; 512]);
    let id = image.id();
    drop(image);
    let image = lab.client().attach_image(&id, 512, true).unwrap();
    assert_eq!(runs(&image, 0), [(Deallocated, OBJECT), (Mapped, 2 * OBJECT)]);
    assert_eq!(lab.json("rbd", "lock ls ~/disk"), serde_json::json!([]));
}

#[test]
#[ignore = "system tier"]
fn snapshots_are_listed_and_image_grows_but_cannot_shrink() {
    let lab = Lab::shared();
    let image = create(&lab, "--size 1000100B");
    assert_eq!(image.geometry().size, 999_936);
    image.acquire_lock().unwrap();
    write(&image, 0, &[1; 512]);
    // Create more snapshots than fit in the initial listing buffer.
    let names: Vec<_> = (0..17).map(|n| format!("s{n}")).collect();
    names.iter().for_each(|name| image.create_snapshot(name).unwrap());
    assert!(image.create_snapshot("s0").unwrap_err().to_string().contains("exists already"));
    assert!(image.snapshots().unwrap().iter().map(|snapshot| &snapshot.name).eq(&names));

    image.resize(8 * MIB).wait().unwrap();
    image.resize(MIB).wait().unwrap_err();
    assert_eq!(
        (image.geometry().size, lab.json("rbd", "info ~/disk")["size"].as_u64()),
        (8 * MIB, Some(8 * MIB))
    );

    image.release_lock().unwrap();
    lab.tool("rbd", "resize --size 16M ~/disk");
    assert_eq!((image.size().unwrap(), image.geometry().size), (16 * MIB, 16 * MIB));
}

/// librbd can return zeros without contacting an OSD, so such a read does not show that the client is still
/// unfenced. Neither does any read from a clone or from replica OSDs.
#[test]
#[ignore = "system tier"]
fn zero_filled_read_is_not_assumed_to_come_from_an_osd() {
    let lab = Lab::shared();
    let probe = |name| {
        let client = lab.client();
        Probe::new(client.clone(), client.open_image(name, 512, true).unwrap().into(), true)
    };
    drop(create(&lab, "--size 8M --stripe-unit 8K --stripe-count 2"));
    let (plain, mut data) = (probe("disk"), vec![0; 12 << 10]);
    // A read at offset 6K spans three stripe units. Add a non-zero byte to each unit in turn: `is_from_osds`
    // must return true only after the third.
    for at in [(2 << 10) - 1, 2 << 10, (12 << 10) - 1] {
        assert!(!plain.is_from_osds(6 << 10, &data));
        data[at] = 1;
    }
    assert!(plain.is_from_osds(6 << 10, &data));

    lab.tool("rbd", "snap create ~/disk@base");
    lab.tool("rbd", "clone --rbd-default-clone-format 2 ~/disk@base ~/clone");
    lab.tool("rbd", "config image set ~/disk rbd_read_from_replica_policy balance");
    for name in ["clone", "disk"] {
        assert!(!probe(name).is_from_osds(0, &[1; 512]), "{name}");
    }
}

#[test]
#[ignore = "system tier"]
fn open_image_notices_change_of_read_from_replica_policy() {
    let lab = Lab::shared();
    let image = std::sync::Arc::new(create(&lab, "--size 1M"));
    let probe = Probe::new(lab.client(), image.clone(), true);
    let needs_probe = || !probe.is_from_osds(0, &[1; 512]);
    assert!(!needs_probe());
    for (change, uses_replicas) in [("image set ~/disk {} balance", true), ("image remove ~/disk {}", false)]
    {
        lab.tool("rbd", &format!("config {}", change.replace("{}", "rbd_read_from_replica_policy")));
        super::eventually(needs_probe);
        super::eventually(|| {
            image.recheck_options().unwrap();
            needs_probe() == uses_replicas
        });
    }
}

#[test]
#[ignore = "system tier"]
fn open_fails_if_image_config_enables_rbd_cache() {
    let lab = Lab::shared();
    drop(create(&lab, "--size 1M"));
    lab.tool("rbd", "config image set ~/disk rbd_cache true");
    let error = lab.client().open_image("disk", 512, false).unwrap_err();
    assert!(error.to_string().contains("sets rbd_cache to true"), "{error}");
}
