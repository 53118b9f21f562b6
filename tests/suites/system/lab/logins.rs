//! Login with open-iscsi: CHAP, digests, and extreme values of its node settings.

use lunkeep_tests::lab::{A, Guest, IQN, Lab};
use lunkeep_tests::process::TIMEOUT;
use lunkeep_tests::report::long_tier;

/// A target with CHAP and optional mutual CHAP, for normal sessions and discovery.
fn chap_target(lab: &Lab) -> lunkeep_tests::target::Target {
    lab.folder.write("user", "secret of the user");
    lab.folder.write("target", "secret of the target");
    lab.configured(&format!(
        r#"
        [[portal]]
        listen = "{A}"
        [discovery]
        chap = [{{ user = "alice", secret_file = "user" }}]
        mutual_chap = {{ user = "lunkeep", secret_file = "target" }}
        [[target]]
        name = "{IQN}"
        lun = [{{ path = "disk.vhdx", size = "64M" }}]
        chap = [{{ user = "alice", secret_file = "user" }}]
        mutual_chap = {{ user = "lunkeep", secret_file = "target" }}
        "#
    ))
}

/// iscsiadm exits with 24 if the target rejects the authentication, and with 19 if the target's own response
/// is wrong.
const CHAP: &str = r#"
    # `set -e` would ignore a bare `! command`.
    fails() { ! "$@"; }
    discover() {
        iscsiadm -m discoverydb -t sendtargets -p $A -o new
        for setting in authmethod=CHAP username=alice password="$1" username_in=lunkeep password_in="$2"; do
            iscsiadm -m discoverydb -t sendtargets -p $A -o update -n discovery.sendtargets.auth.${setting%%=*} -v "${setting#*=}"
        done
        iscsiadm -m discoverydb -t sendtargets -p $A --discover
    }
    fails discover 'not her secret at all' 'secret of the target'
    fails discover 'secret of the user' 'not its secret at all'
    discover 'secret of the user' 'secret of the target'
    enter() { iscsiadm -m node -T $IQN -p $A --login; }
    auth=node.session.auth
    refused 24 enter
    set_node $auth.authmethod CHAP $auth.username alice $auth.password 'secret of the user'
    for algorithm in MD5 ${MORE:+SHA1 SHA256 SHA3-256 SHA3-256,SHA256,SHA1,MD5 MD5,SHA3-256}; do
        set_node $auth.chap_algs $algorithm
        enter
        verified $(disk 0) 1
        logout
        set_node $auth.username_in lunkeep $auth.password_in 'secret of the target'
        enter
        verified $(disk 0) 1
        logout
        set_node $auth.password_in 'not its secret at all'
        fails enter
        set_node $auth.username_in somebody $auth.password_in 'secret of the target'
        fails enter
        set_node $auth.username_in '' $auth.password_in ''
        set_node $auth.password 'not her secret at all'
        refused 24 enter
        set_node $auth.password 'secret of the user' $auth.username bob
        refused 24 enter
        set_node $auth.username alice
    done
    [[ -z $(iscsiadm -m session 2>/dev/null) ]]
    quiet_kernel 'conn error'
"#;

/// Boots a guest. In the long tier, sets `$MORE`, which makes the guest scripts try every combination of
/// settings.
fn boot(lab: &Lab) -> Guest {
    lab.boot_with(1, &[("MORE", if long_tier() { "yes" } else { "" })])
}

/// Runs `script` in a guest, against a disk of 64 MiB.
fn with_a_disk(script: &str) {
    let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
    let target = lab.serve(["--disk", &lab.folder.name("disk.vhdx,size=64M")]);
    boot(&lab).run_within(script, TIMEOUT * 4);
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn header_and_data_digests_work() {
    with_a_disk(
        r#"
        iscsiadm -m discovery -t sendtargets -p $A
        conn='node.conn[0].iscsi'
        first() { [[ $1 == CRC32C* ]] && echo CRC32C || echo None; }
        for header in CRC32C ${MORE:+None CRC32C,None None,CRC32C}; do
            for data in CRC32C ${MORE:+None CRC32C,None None,CRC32C}; do
                set_node $conn.HeaderDigest $header $conn.DataDigest $data
                iscsiadm -m node -T $IQN -p $A --login
                agreed HeaderDigest $(first $header) DataDigest $(first $data)
                verified $(disk 0) 1
                logout
            done
        done
        quiet_kernel
        "#,
    );
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn chap_accepts_only_correct_credentials() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
        let target = chap_target(&lab);
        boot(&lab).run_within(CHAP, TIMEOUT * 4);
        target.stop();
    }

    #[test]
    #[ignore = "long tier"]
    fn io_works_with_extreme_open_iscsi_settings() {
        with_a_disk(
            r#"
        iscsiadm -m discovery -t sendtargets -p $A
        session=node.session.iscsi conn='node.conn[0].iscsi'
        corner() { # INITIALR2T IMMEDIATE FIRST MAXBURST RECEIVE TRANSMIT COMMANDS QUEUE
            echo "corner: $*"
            set_node $session.InitialR2T $1 $session.ImmediateData $2 $session.FirstBurstLength $3 $session.MaxBurstLength $4 \
                $conn.MaxRecvDataSegmentLength $5 $conn.MaxXmitDataSegmentLength $6 node.session.cmds_max $7 node.session.queue_depth $8
            iscsiadm -m node -T $IQN -p $A --login
            agreed InitialR2T $1 ImmediateData $2 MaxBurstLength $(($4 < 1048576 ? $4 : 1048576)) MaxRecvDataSegmentLength $5
            verified $(disk 0) 2
            logout
        }
        for r2t in Yes No; do
            for immediate in Yes No; do
                corner $r2t $immediate 512 512 512 512 16 1
                if [[ -z $MORE ]]; then continue; fi
                corner $r2t $immediate 262144 16776192 262144 0 128 32
                corner $r2t $immediate 4096 65536 8192 4096 16 8
                corner $r2t $immediate 65536 65536 16776192 16776192 2048 1024
            done
        done
        quiet_kernel
        "#,
        );
    }
}
