//! Tests of the Ceph client: image names, configuration, objects, watches and fencing.

use std::sync::mpsc;
use std::time::Duration;

use super::super::config::EarlyArguments;
use super::super::{Client, ClientConfig, ImageName};
use super::{Lab, MIB, eventually};
use crate::backend::{Backend, BackendError};
use crate::image::DiskError;

#[test]
fn rbd_image_names_are_parsed_and_printed() {
    for (text, namespace) in [("rbd:pool/disk", None), ("rbd:pool/tenant/disk", Some("tenant"))] {
        let name: ImageName = text.parse().unwrap();
        assert_eq!((&*name.pool, name.namespace.as_deref(), &*name.image), ("pool", namespace, "disk"));
        assert_eq!(name.to_string(), text);
    }
    for text in
        ["pool/disk", "rbd:disk", "rbd:/disk", "rbd:pool/", "rbd:a/b/c/d", "rbd:a/b\0", "rbd:a/b@snap"]
    {
        assert!(text.parse::<ImageName>().is_err(), "{text}");
    }
}

#[test]
fn command_line_flags_override_ceph_args_variable() {
    let early = |config: &ClientConfig, ceph_args| {
        let EarlyArguments { cluster, name, conf } = EarlyArguments::new(config, ceph_args);
        format!("{cluster} {name} {}", conf.unwrap_or_default().display())
    };
    let none = ClientConfig::default();
    assert_eq!(early(&none, ""), "ceph client.admin ");
    assert_eq!(early(&none, "--id a --keyring /k -c /c"), "ceph client.a /c");
    assert_eq!(early(&none, "--cluster=b --name=client.a --id"), "b client.a ");
    let flags = ClientConfig { conf: Some("/d".into()), id: Some("client.b".into()), keyring: None };
    assert_eq!(early(&flags, "-n client.a --conf /c"), "ceph client.b /d");
}

#[test]
#[ignore = "system tier"]
fn objects_and_attributes_are_stored() {
    let lab = Lab::shared();
    let client = lab.client();
    assert!(client.read("o", 0, 1).unwrap_err().is_not_found());
    assert!(client.xattrs("o").unwrap_err().is_not_found());
    client.write("o", 2, b"abc").unwrap();
    assert_eq!(client.read("o", 1, 100).unwrap(), b"\0abc");
    assert_eq!((client.read("o", 0, 0).unwrap(), client.read("o", 9, 1).unwrap()), (vec![], vec![]));
    assert_eq!(lab.tool("rados", &format!("-p rbd -N {} get o -", lab.namespace)), b"\0\0abc");
    for (name, value) in [("a", &b"\0\x01"[..]), ("empty", b"")] {
        client.set_xattr("o", name, value).unwrap();
    }
    assert_eq!(client.xattrs("o").unwrap(), [("a".into(), vec![0, 1]), ("empty".into(), vec![])].into());
}

#[test]
#[ignore = "system tier"]
fn concurrent_compare_and_swaps_do_not_lose_updates() {
    let lab = Lab::shared();
    let client = lab.client();
    assert!(client.replace("o", Some(0), 1, b"", &[]).unwrap_err().is_not_found());
    assert!(client.replace("o", None, 0, b"longer than the rest", &[]).unwrap());
    assert!(!client.replace("o", None, 0, b"", &[]).unwrap());
    let race = || {
        let client = lab.client();
        (0..120)
            .filter(|&n| client.replace("o", Some(n), n + 1, n.to_string().as_bytes(), &[]).unwrap())
            .count()
    };
    let wins: usize = std::thread::scope(|scope| {
        [scope.spawn(race), scope.spawn(race), scope.spawn(race)]
            .map(|racer| racer.join().unwrap())
            .iter()
            .sum()
    });
    assert_eq!(wins, 120);
    assert_eq!(client.read("o", 0, 100).unwrap(), b"119");
    assert_eq!(client.xattrs("o").unwrap()["version"], b"120");
}

#[test]
#[ignore = "system tier"]
fn object_watch_receives_notifications_until_dropped() {
    let lab = Lab::shared();
    let (client, (sender, notified)) = (lab.client(), mpsc::channel());
    assert!(client.watch("o", || ()).unwrap_err().is_not_found());
    client.write("o", 0, b"x").unwrap();
    let watch = client.watch("o", move || _ = sender.send(())).unwrap();
    // `rados` fails if a watcher does not acknowledge.
    lab.tool("rados", &format!("-p rbd -N {} notify o hello", lab.namespace));
    notified.recv_timeout(Duration::from_secs(60)).unwrap();
    let other = lab.client();
    other.notify("o");
    notified.recv_timeout(Duration::from_secs(60)).unwrap();
    // Dropping a client while its notifications are pending must be safe.
    (0..1000).for_each(|_| other.notify("o"));
    drop(other);
    assert!(!watch.is_broken());
    drop(watch);
    assert_eq!(lab.tool("rados", &format!("-p rbd -N {} listwatchers o", lab.namespace)), b"");
}

#[test]
#[ignore = "system tier"]
fn takeover_fences_old_owner() {
    let lab = Lab::shared();
    let (a, b) = (lab.client(), lab.client());
    a.create_image("disk", 8 * MIB).unwrap();
    a.write("o", 0, b"x").unwrap();
    let watch = a.watch("o", || ()).unwrap();
    let (old, new) = (a.open_image("disk", 512, false).unwrap(), b.open_image("disk", 512, false).unwrap());
    let write = |image: &dyn Backend, byte| image.write(0, vec![vec![byte; 512].into()], false).wait();
    assert!(new.has_exclusive_lock() && new.lock_owners().unwrap().is_empty());
    new.break_lock(&a.address()).unwrap();
    old.acquire_lock().unwrap();
    write(&old, 1).unwrap();
    assert_eq!(new.lock_owners().unwrap(), [a.address()]);
    assert!(new.acquire_lock().unwrap_err().to_string().contains("another client holds"));

    b.blocklist(&a.address(), 400 * 86400).unwrap();
    b.wait_for_latest_osdmap().unwrap();
    let entry = || {
        let list = lab.json("ceph", "osd dump")["blocklist"].clone();
        list[a.address()].as_str().unwrap().to_owned()
    };
    let expiry = entry();
    new.break_lock(&a.address()).unwrap();
    new.acquire_lock().unwrap();
    assert_eq!(entry(), expiry, "breaking the lock must not shorten the entry");
    write(&new, 2).unwrap();
    assert!(matches!(write(&old, 3), Err(BackendError::Storage(DiskError::Write(_)))));
    assert!(a.write("o", 0, b"y").unwrap_err().is_blocklisted());
    eventually(|| watch.is_broken());
    drop((old, watch, a));
    assert_eq!(lab.tool("rbd", "export ~/disk -")[..512], [2; 512]);
    new.release_lock().unwrap();
    assert!(new.lock_owners().unwrap().is_empty());
}

#[test]
#[ignore = "system tier"]
fn full_pool_and_monitor_outage_cause_recoverable_errors() {
    let lab = Lab::own();
    let (client, other) = (lab.client(), lab.client());
    client.create_image("disk", 64 * MIB).unwrap();
    let image = client.open_image("disk", 512, false).unwrap();
    image.acquire_lock().unwrap();
    let write = |offset| image.write(offset, vec![vec![1; 1 << 20].into()], false).wait();
    write(0).unwrap();
    for ratio in ["nearfull", "backfillfull", "full"] {
        lab.tool("ceph", &format!("osd set-{ratio}-ratio 0.00001"));
    }
    eventually(|| {
        lab.json("ceph", "osd dump")["pools"][0]["flags_names"].as_str().unwrap().contains(",full")
    });
    client.wait_for_latest_osdmap().unwrap();
    let refused = write(8 * MIB);
    assert!(matches!(refused, Err(BackendError::Storage(DiskError::NoSpace))), "{refused:?}");
    assert!(client.create_image("more", MIB).unwrap_err().to_string().contains("pool is full"));

    // On the full pool, it must still be possible to update shared state, move the image to another client,
    // read it and free space.
    assert!(client.replace("record", None, 1, b"fence", &[]).unwrap());
    let _watch = other.watch("record", || ()).unwrap();
    drop(image);
    other.wait_for_latest_osdmap().unwrap();
    let image = other.open_image("disk", 512, false).unwrap();
    image.acquire_lock().unwrap();
    assert_eq!(image.read(0, 512).wait().unwrap()[..], [1; 512]);
    image.unmap(0, 4 * MIB).wait().unwrap();
    lab.tool("ceph", "osd set-full-ratio 0.95");
    let write = || image.write(8 * MIB, vec![vec![1; 512].into()], false).wait();
    eventually(|| write().is_ok());

    lab.script(&["kill", "mon"]);
    for error in
        [other.blocklist(&client.address(), 60).unwrap_err(), other.wait_for_latest_osdmap().unwrap_err()]
    {
        assert!(error.to_string().contains("monitors do not answer"), "{error}");
    }
    let error = Client::connect(&lab.config(), &lab.name()).unwrap_err();
    assert!(error.to_string().contains("no Ceph monitor answers at"), "{error}");
    lab.script(&["start", "mon"]);
    eventually(|| other.wait_for_latest_osdmap().is_ok());
}
