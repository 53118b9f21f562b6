//! A week's chores in a lab that comes from tgt, with default settings. QEMU writes and checks the data.

use std::cell::Cell;

use lunkeep_tests::{foreign, process};

use super::*;

const COMMANDS_MAX: usize = 20;
const PREFIX: &str = "iqn.2026-11.org.example";

/// An administrator, whose every command must succeed.
struct User {
    folder: Folder,
    commands: Cell<usize>,
}

impl User {
    fn command(&self, line: &str) -> Command {
        self.commands.set(self.commands.get() + 1);
        let mut command = Command::new(PROGRAMS.target);
        // `ctl` finds the only server that is registered here.
        command.env("LUNKEEP_RUNTIME_DIR", self.folder.file("run")).env_remove("LUNKEEP_CONTROL");
        command.args(line.split(' ')).current_dir(self.folder.path());
        command
    }

    #[track_caller]
    fn run(&self, line: &str) {
        let outcome = process::run(&mut self.command(line), TIMEOUT);
        println!("$ lunkeep-target {line}\n{}{}", outcome.stderr, outcome.stdout);
        outcome.expect_success();
    }

    fn serve(&self) -> Target {
        Target::start(self.command("serve lab.toml --json"))
    }

    fn stop(&self, target: Target) {
        self.commands.set(self.commands.get() + 1);
        target.stop();
    }
}

/// Runs commands of `qemu-io` on `lun`, which is `NAME/NUMBER`. A read fails unless it finds its pattern.
#[track_caller]
fn qemu_io(target: &Target, lun: &str, commands: &[&str]) {
    let mut qemu = foreign::command("qemu-io");
    qemu.args(["-f", "raw", &format!("iscsi://{}/{PREFIX}:{lun}", target.portal())]);
    let output = process::run(qemu.args(commands.iter().flat_map(|it| ["-c", it])), TIMEOUT).expect_success();
    assert!(!output.contains("failed"), "{lun}: {output}");
}

/// Checks a clone: the golden data, then `byte` in the second MiB, then zeros.
#[track_caller]
fn check_clone(target: &Target, number: u8, byte: u8) {
    let own = format!("read -P {byte} 1M 1M");
    qemu_io(target, &format!("base/{number}"), &["read -P 0xa1 0 1M", &own, "read -P 0 2M 6M"]);
}

fn write_clone(target: &Target, number: u8, byte: u8) {
    qemu_io(target, &format!("base/{number}"), &[&format!("write -P {byte} 1M 1M")]);
}

#[test]
#[ignore = "system tier"]
fn weeks_chores_take_at_most_twenty_commands() {
    if !foreign::available(&["qemu-img", "qemu-io"]) {
        return;
    }
    let user = User { folder: Folder::new(), commands: Cell::new(0) };
    user.folder.shell(&format!(
        "qemu-img create -q -f raw base.img 8M && qemu-io -f raw -c 'write -P 0xa1 0 1M' base.img
        qemu-img create -q -f qcow2 data.qcow2 8M && qemu-io -f qcow2 -c 'write -P 0xb1 0 1M' data.qcow2
        printf '<target {PREFIX}:%s>\\nbacking-store %s\\n</target>\\n' \
            base \"$PWD/base.img\" data \"$PWD/data.qcow2\" >targets.conf"
    ));

    user.run("import targets.conf -o lab.toml --listen 127.0.0.1:0");
    let target = user.serve();
    user.run("backup create backups");
    qemu_io(&target, "data/1", &["read -P 0xb1 0 1M", "write -P 0xb2 1M 1M"]);

    user.run("ctl lun convert base/1 base.vhdx");
    user.run("ctl lun convert data/1 data.vhdx");
    user.run("ctl lun clone base/1 vm.vhdx --count 10");
    // tgt's LUN 0 was its controller, so the first clone gets that number.
    let clones = || [0].into_iter().chain(2..=10);
    for number in clones() {
        check_clone(&target, number, 0);
        write_clone(&target, number, 10 + number);
    }

    user.run("ctl snapshot create monday");
    [2, 3, 4, 5].into_iter().for_each(|number| write_clone(&target, number, 100 + number));
    user.run("ctl lun grow data/1 16M");
    qemu_io(&target, "data/1", &["write -P 0xb3 15M 1M"]);
    user.run("ctl snapshot revert monday --lun base/2");
    user.run("ctl lun rename base/3 mail.vhdx");
    user.run("ctl lun delete base/4");
    user.run("backup create backups");
    write_clone(&target, 5, 0xff);

    user.stop(target);
    let target = user.serve();
    check_clone(&target, 5, 0xff);
    user.run("backup restore backups --in-place base/5");

    for number in clones().filter(|number| *number != 4) {
        check_clone(&target, number, if [3, 5].contains(&number) { 100 } else { 10 } + number);
    }
    check_clone(&target, 1, 0);
    let data = ["read -P 0xb1 0 1M", "read -P 0xb2 1M 1M", "read -P 0 2M 13M", "read -P 0xb3 15M 1M"];
    qemu_io(&target, "data/1", &data);
    let exists = ["mail.vhdx", "mail.monday.vhdx", "vm-3.vhdx", "vm-4.vhdx", "vm-4.monday.vhdx"]
        .map(|name| user.folder.file(name).exists());
    assert_eq!(exists, [true, true, false, false, false]);
    let commands = user.commands.get();
    assert!(commands <= COMMANDS_MAX, "{commands} commands");
    target.stop();
}
