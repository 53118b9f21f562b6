//! sanlock, which keeps its leases on the LUN itself: two nodes never hold one at once, and a dead node's
//! lease expires.

use lunkeep_tests::lab::Lab;
use lunkeep_tests::process::TIMEOUT;

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn sanlock_lease_fails_over() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 2) else { return };
        let target = lab.serve(["--disk", &lab.folder.name("disk.vhdx,size=64M")]);
        let [mut first, mut second] = [1, 2].map(|number| lab.boot(number));
        for guest in [&mut first, &mut second] {
            // Define `hold COMMAND...`, which runs a command while holding the sanlock lease.
            guest.run(
                "login
            cat >>/lab/env <<TXT
D=$(disk 0)
hold() { sanlock client command -r LAB:disk:\\$D:1048576 -c \"\\$@\"; }
TXT
            mkdir -p /run/sanlock
            sanlock daemon -w 0 -U root -G root
            eventually 20 sanlock client status",
            );
        }
        first.run("sanlock client init -s LAB:0:$D:0 -o 1; sanlock client init -r LAB:disk:$D:1048576");
        for (guest, host) in [(&mut first, 1), (&mut second, 2)] {
            guest.run(&format!("sanlock client add_lockspace -s LAB:{host}:$D:0 -o 1"));
        }
        first.run("hold /bin/true");
        // The daemon releases a lease some time after its process has exited.
        second.run("eventually 20 hold /bin/true");
        // `sanlock client status` would also list a lease that is still being acquired.
        first.run(
            "eventually 20 hold /bin/sh -c 'touch /run/held; exec sleep 1000' >/run/log 2>&1 &
        eventually 30 test -e /run/held",
        );
        let refused = second.attempt("hold /bin/true");
        // SANLK_ACQUIRE_IDLIVE: the owner is alive.
        assert!(refused.code != 0 && refused.text.contains("acquire done -243"), "{refused:?}");
        first.kill();
        second.run_within("eventually 150 hold /bin/true", TIMEOUT * 3);
        second.run("quiet_kernel");
        target.stop();
    }
}
