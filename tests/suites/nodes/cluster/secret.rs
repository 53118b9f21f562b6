//! A node starts without a secret only with the opt-out.

use lunkeep_tests::loopback::own_address;
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs};

const PROGRAMS: Programs = programs!();
fn config() -> String {
    format!(
        "cluster = 'lab'\nstate = 'state'\nnode = [{{ name = 'a', addresses = ['{}'] }}]\n",
        own_address()
    )
}

#[test]
fn refusal_gives_steps_that_work() {
    let folder = Folder::new();
    folder.write("my lab.toml", config());
    let file = folder.name("my lab.toml");
    let node = |more: &[&str]| PROGRAMS.initiator([&["node", &file, "--name", "a"], more].concat());
    let (start, check) = (node(&[]), node(&["--check"]));
    assert!(start.code() == Some(2) && check.code() == Some(2), "{start}\n{check}");
    assert!(start.stderr == check.stderr && !folder.file("state").exists(), "{start}\n{check}");
    let between = |before, after| check.stderr.split_once(before).unwrap().1.split_once(after).unwrap().0;

    folder.shell(between("node by node: ", "\n"));
    let opted_out = node(&["--check"]);
    assert!(opted_out.success() && opted_out.stderr.contains("anyone can join"), "{opted_out}");
    std::fs::remove_file(format!("{file}.no-secret")).unwrap();

    folder.shell(between("to every node: ", "; or"));
    folder.write("my lab.toml", format!("{}\n{}", between("add `", "`"), config()));
    let secured = node(&["--check"]);
    assert!(secured.success() && !secured.stderr.contains("secret"), "{secured}");
}
