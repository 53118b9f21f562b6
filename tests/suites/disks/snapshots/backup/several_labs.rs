//! `backup restore --in-place` among several labs of one user, all with the same target name.

use super::goldens::golden;
use super::*;

/// A user whose commands find the servers in one runtime directory.
struct User(Folder);

impl User {
    fn command(&self, lab: &str, line: &str) -> Command {
        fs::create_dir_all(self.0.file(lab)).unwrap();
        let mut command = Command::new(PROGRAMS.target);
        command.env("LUNKEEP_RUNTIME_DIR", self.0.file("run")).env_remove("LUNKEEP_CONTROL");
        command.args(line.split(' ')).current_dir(self.0.file(lab));
        command
    }

    fn run(&self, lab: &str, line: &str) -> Outcome {
        process::run(&mut self.command(lab, line), process::TIMEOUT)
    }

    fn serve(&self, lab: &str, disks: &str) -> Target {
        Target::start(self.command(lab, &serve_line(disks)))
    }

    /// Restores from the backup directory `dir`, with the lab's directory as the working directory.
    fn restore(&self, lab: &str, line: &str) -> Outcome {
        self.run(lab, &format!("backup restore ../dir --in-place {line}"))
    }

    /// Runs the first command that a message gives, which must succeed.
    fn follow(&self, message: &str) {
        let step = message.split('`').nth(1).unwrap();
        self.0.shell(&step.replace("lunkeep-target ", &format!("LUNKEEP_RUNTIME_DIR= {} ", PROGRAMS.target)));
    }
}

fn serve_line(disks: &str) -> String {
    format!("serve --json --listen 127.0.0.1:0 --iqn {IQN} --disk {}", disks.replace(' ', " --disk "))
}

fn lun_count(target: &Target) -> usize {
    PROGRAMS.ctl(target, &["status"])["targets"][0]["luns"].as_array().unwrap().len()
}

#[test]
fn recreated_disk_is_added_only_to_its_own_lab() {
    let user = User(Folder::new());
    user.0.write("shared.raw", vec![1; 1 << 20]);
    let own = user.serve("own", "../shared.raw,ro a.raw,size=1M web.raw,size=1M,block=4096");
    let mut model = Model { block: 4096, ..Model::new(2, 1) };
    model.write(&own, 0, 4, 1);
    create(&user.0, &own, "dir");
    let delete = |target: &Target| PROGRAMS.ctl(target, &["lun", "delete", "2", "--force"]);
    delete(&own);
    own.stop();
    user.0.shell("cp -a own copy");
    let servers = [
        user.serve("other", "../shared.raw,ro web.raw,size=1M"),
        user.serve("copy", "../shared.raw,ro a.raw"),
    ];

    let refused = user.restore("other", "web.raw");
    assert_fails(&refused, "--in-place DIRECTORY/web.raw");
    assert!(!refused.stderr.contains("rename"), "{refused}");
    let restored = user.restore("own", "web.raw --clear-reservations");
    assert!(restored.success(), "{restored}");
    for server in servers {
        assert!(lun_count(&server) == 2 && !restored.stderr.contains(server.socket()), "{restored}");
        server.stop();
    }
    let own = user.serve("own", "../shared.raw,ro a.raw");
    user.follow(&restored.stderr.replace("SOCKET", own.socket()));
    model.assert_served(&own);

    let other = user.serve("other", "web.raw");
    delete(&own);
    user.restore("own", "web.raw --clear-reservations").expect_success();
    model.assert_served(&own);
    assert_eq!(lun_count(&other), 1);

    delete(&own);
    PROGRAMS.ctl(&own, &["lun", "add", &user.0.name("own/new.raw,size=1M"), "--number", "2"]);
    let restored = user.restore("own", "web.raw --clear-reservations");
    assert!(restored.stderr.contains("it is not served: ") && !restored.stderr.contains("\\n"), "{restored}");
    user.follow(&restored.stderr);
    Model { lun: 3, ..model }.assert_served(&own);
    [own, other].into_iter().for_each(Target::stop);
}

#[test]
fn path_selects_its_server_and_never_the_original_of_a_copy() {
    let user = User(Folder::new());
    let own = user.serve("own", "a.raw,size=1M b.raw,size=1M");
    let saved = Model::new(0, 1);
    create(&user.0, &own, "dir");
    let mut later = [saved.clone(), Model::new(1, 1)];
    later.iter_mut().for_each(|model| model.write(&own, 0, 4, 1));
    own.stop();
    user.0.shell("cp -a own copy; rm -r copy/b.raw*");
    let servers = [user.serve("own", "a.raw b.raw"), user.serve("other", "a.raw,size=1M")];
    let own = &servers[0];

    let ambiguous = user.restore("own", "lab/0");
    assert!(ambiguous.code() == Some(2) && ambiguous.stderr.contains("--socket"), "{ambiguous}");
    let refused = user.restore("copy", "b.raw");
    assert_fails(&refused, &format!("still exists as {}", user.0.name("own/b.raw")));
    user.follow(&refused.stderr);
    for name in ["a.raw", "b.raw"] {
        let restored = user.restore("copy", name);
        assert!(restored.success() && restored.stderr.is_empty(), "{restored}");
        assert!(fs::read(user.0.file("copy").join(name)).unwrap() == saved.bytes);
    }
    later.iter().for_each(|model| model.assert_served(own));

    let restored = user.restore("other", "../own/a.raw --clear-reservations");
    assert!(restored.success() && restored.stderr.contains("keeps its reservations"), "{restored}");
    saved.assert_served(own);
    PROGRAMS.ctl(own, &["lun", "rename", "1", &user.0.name("own/c.raw")]);
    servers.into_iter().for_each(Target::stop);
    for (name, original) in [("a.raw", "own/a.raw"), ("b.raw", "own/c.raw")] {
        assert_fails(&user.restore("wrong", name), &format!("still exists as {}", user.0.name(original)));
    }
    assert!(names(&user.0.file("wrong")).is_empty());
    user.serve("copy", "a.raw b.raw").stop();
}

#[test]
fn refused_start_leaves_a_missing_disk_to_be_restored() {
    let user = User(Folder::new());
    let disks = "web.raw,size=1M a.raw";
    let own = user.serve("own", "web.raw,size=1M a.raw,size=1M");
    let mut model = Model::new(0, 1);
    model.write(&own, 0, 4, 1);
    let mut holder = login(&own, 0);
    assert_eq!([holder.reserve_out(0, 0, 0, 1, 1), holder.reserve_out(0, 1, 1, 0, 1)], [0; 2]);
    holder.logout();
    create(&user.0, &own, "dir");
    own.stop();
    user.0.shell("rm own/web.raw own/a.raw");
    let before = names(&user.0.file("own"));
    assert_fails(&user.run("own", &serve_line(disks)), "a.raw does not exist");
    assert_eq!(names(&user.0.file("own")), before);
    ["a.raw", "web.raw --force"].iter().for_each(|line| drop(user.restore("own", line).expect_success()));
    let own = user.serve("own", disks);
    model.assert_served(&own);
    let write = |target: &Target| target.login(2).write_blocks(0, 0, &[2; 512], 512).status;
    assert!(write(&own) == 0x18 && !own.log().contains("new disk"));
    own.stop();

    user.0.shell("rm own/web.raw");
    let own = user.serve("own", disks);
    assert!(own.wait_for_log("it was missing, so this is a new disk").contains("web.raw.lunkeep.old"));
    assert_eq!(write(&own), 0);
    own.stop();
}

#[test]
#[ignore = "system tier"]
fn clone_in_a_copied_lab_gets_its_parent_or_a_note() {
    if !foreign::available_for("qcow2", &["qemu-img", "qemu-nbd"]) {
        return;
    }
    let user = User(Folder::new());
    let gold = golden(&user.0, "gold.vhdx", 1);
    user.0.shell(
        "mkdir own; mv gold.vhdx own; cp source.raw own/base.raw; qemu-img create -f qcow2 -b base.raw -F raw own/b.qcow2",
    );
    let own = user.serve("own", "a.vhdx,from=gold.vhdx b.qcow2");
    let mut models = [gold.clone(), Model { lun: 1, ..gold.clone() }];
    models.iter_mut().for_each(|model| model.write(&own, 4, 4, 1));
    create(&user.0, &own, "dir");
    own.stop();
    user.0.shell("cp -a own copy; rm copy/a.vhdx copy/b.qcow2");
    for (name, is_flat) in [("a.vhdx", false), ("b.qcow2", true)] {
        let restored = user.restore("copy", name);
        assert!(restored.success() && restored.stderr.contains("it was a clone of") == is_flat, "{restored}");
    }
    let disks = "a.vhdx b.qcow2 base.raw";
    let refused = user.run("copy", &serve_line(disks));
    assert_fails(&refused, "cannot be found or read as its child");
    user.follow(&refused.stderr);
    let copy = user.serve("copy", disks);
    Model { lun: 2, ..gold.clone() }.write(&copy, 0, 64, 9);
    models.iter().for_each(|model| model.assert_served(&copy));
    PROGRAMS.ctl(&copy, &["lun", "reset", "0"]);
    gold.assert_served(&copy);
    copy.stop();
    assert_fails(&user.run("own", &serve_line("base.raw")), "b.qcow2 is based on it");
}
