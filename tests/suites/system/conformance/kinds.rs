//! The LUNs that `iscsi-test-cu` runs against.

use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::tgt::Tgt;
use lunkeep_tests::{foreign, programs, tgt};

const USER: &str = "alice";
const SECRET: &str = "alice-secret-0001";
/// The name of tgt's column. Its results are reported but not checked.
pub(crate) const TGT: &str = "tgt";
const QCOW2: &str = "qcow2";

/// A kind of LUN and the target that serves it.
pub(crate) struct Kind {
    /// The name in docs/reference/conformance.md.
    pub(crate) name: &'static str,
    server: Server,
}

enum Server {
    /// Served by `lunkeep-target`. `lun` is the body of `[[target.lun]]`, and `chap` makes CHAP mandatory.
    Lunkeep {
        lun: &'static str,
        chap: bool,
    },
    Tgt,
}

/// All kinds of LUN under test. tgt's LUN is thin, removable and uses CHAP, so that as few tests as possible
/// are skipped.
pub(crate) const KINDS: &[Kind] = &[
    Kind {
        name: "vhdx",
        server: Server::Lunkeep { lun: "path = \"disk.vhdx\"\nsize = \"256M\"", chap: false },
    },
    Kind {
        name: "raw",
        server: Server::Lunkeep { lun: "path = \"disk.raw\"\nsize = \"256M\"", chap: false },
    },
    Kind {
        name: "4096",
        server: Server::Lunkeep {
            lun: "path = \"disk.raw\"\nsize = \"256M\"\nblock_size = 4096",
            chap: false,
        },
    },
    Kind {
        name: "removable",
        server: Server::Lunkeep {
            lun: "path = \"disk.vhdx\"\nsize = \"256M\"\nremovable = true",
            chap: true,
        },
    },
    Kind { name: QCOW2, server: Server::Lunkeep { lun: "path = \"disk.qcow2\"", chap: false } },
    Kind { name: TGT, server: Server::Tgt },
];

/// A running target.
pub(crate) enum Served {
    Lunkeep { target: Target, chap: bool },
    Tgt(Tgt),
}

impl Kind {
    /// Whether this kind of LUN is served by `lunkeep-target` rather than tgt.
    pub(crate) const fn is_ours(&self) -> bool {
        matches!(self.server, Server::Lunkeep { .. })
    }

    pub(crate) fn serve(&self, folder: &Folder) -> Served {
        if self.name == QCOW2 {
            let mut create = foreign::command("qemu-img");
            create.args(["create", "-f", "qcow2", &folder.name("disk.qcow2"), "256M"]);
            run(&mut create, TIMEOUT).expect_success();
        }
        match self.server {
            Server::Lunkeep { lun, chap } => serve(folder, lun, chap),
            Server::Tgt => {
                let disk = folder.file("tgt.raw");
                std::fs::File::create(&disk).unwrap().set_len(256 << 20).unwrap();
                let served = Tgt::serve(folder.path(), &disk);
                let lun = tgt::LUN.to_string();
                let change = [
                    "--lld",
                    "iscsi",
                    "--op",
                    "update",
                    "--mode",
                    "logicalunit",
                    "--tid",
                    "1",
                    "--lun",
                    &lun,
                ];
                served.admin(&[&change[..], &["--params", "thin_provisioning=1,removable=1"]].concat());
                served.demand_chap(USER, SECRET);
                Served::Tgt(served)
            }
        }
    }
}

/// A read-only LUN.
pub(crate) fn read_only(folder: &Folder) -> Served {
    std::fs::File::create(folder.file("disk.raw")).unwrap().set_len(16 << 20).unwrap();
    serve(folder, "path = \"disk.raw\"\nread_only = true", false)
}

/// A LUN that is slow to erase.
pub(crate) fn large(folder: &Folder) -> Served {
    serve(folder, "path = \"disk.raw\"\nsize = \"3G\"", false)
}

fn serve(folder: &Folder, lun: &str, chap: bool) -> Served {
    let mut config = String::from(
        "[[portal]]\nlisten = \"127.0.0.1:0\"\n[[portal]]\nlisten = \"127.0.0.1:0\"\ngroup = 2\n",
    );
    config += &format!("[[target]]\nname = \"iqn.2024-01.invalid.lunkeep:cu\"\n[[target.lun]]\n{lun}\n");
    if chap {
        config += &format!("[[target.chap]]\nuser = \"{USER}\"\nsecret_env = \"SECRET\"\n");
    }
    let config = folder.write("lunkeep.toml", config);
    Served::Lunkeep { target: Target::configured(programs!(), &config, &[("SECRET", SECRET)]), chap }
}

impl Served {
    /// The LUN's URL through each of two portals. tgt has only one portal, so its URL is repeated.
    pub(crate) fn urls(&self) -> [String; 2] {
        match self {
            Self::Lunkeep { target, chap } => [0, 1].map(|at| {
                let portal = target.document()["portals"][at]["addresses"][0].as_str().unwrap().to_owned();
                let user = if *chap { format!("{USER}%{SECRET}@") } else { String::new() };
                format!("iscsi://{user}{portal}/{}/0", target.iqn())
            }),
            Self::Tgt(tgt) => [(); 2]
                .map(|()| format!("iscsi://{USER}%{SECRET}@{}/{}/{}", tgt.portal(), tgt::IQN, tgt::LUN)),
        }
    }

    pub(crate) fn assert_healthy(&mut self) {
        if let Self::Lunkeep { target, .. } = self {
            target.assert_healthy();
        }
    }

    pub(crate) fn stop(self) {
        if let Self::Lunkeep { target, .. } = self {
            target.stop();
        }
    }
}
