//! sg3-utils and sdparm: every page and command that both they and the target support, and their effect on
//! the medium.

use lunkeep_tests::lab::Lab;
use lunkeep_tests::process::TIMEOUT;

/// Runs `script` in a guest that has two disks of 64 MiB as `$D` (VHDX) and `$E` (raw).
fn with_two_disks(script: &str) {
    let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
    let disks = ["d.vhdx", "e.img"].map(|name| lab.folder.name(&format!("{name},size=64M")));
    let target = lab.serve(["--disk", &disks[0], "--disk", &disks[1]]);
    let said =
        lab.boot(1).run_within(&format!("login\nD=$(disk 0) E=$(disk 1)\n{script}\nlogout"), TIMEOUT * 2);
    // sg3-utils print these words for responses that they cannot parse.
    for complaint in ["malformed", "truncated", "too short", "bad response", "unexpected", "fails"] {
        assert!(!said.to_lowercase().contains(complaint), "`{complaint}`: {said}");
    }
    target.stop();
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn sg3_utils_parse_all_pages() {
        with_two_disks(
            r#"
        for disk in $D $E; do
            sg_turs $disk
            sg_requests $disk
            sg_inq $disk
            sg_vpd --page=di $disk | grep -i 'designator type: NAA'
            sg_vpd --all $disk
            pages=$(sg_vpd --page=sv $disk)
            for page in sn di ei mpp sp tpc bl bdc lbpv; do
                grep -q "\[$page\]" <<<"$pages" || { echo "no VPD page $page in $pages"; false; }
                sg_vpd --page=$page $disk
            done
            sg_vpd --page=bl $disk | grep 'Maximum compare and write length: [1-9]'
            sg_vpd --page=lbpv $disk | grep 'LBPU\|Unmap command supported (LBPU): 1'
            sg_luns $disk | grep 'report luns\|Lun list length'
            sg_readcap $disk
            sg_readcap --16 $disk | grep lbpme=1
            sg_rtpg --decode $disk | grep 'active/optimized'
            sg_modes --all $disk
            # It ends as the last page did that it asks for: thresholds of thin provisioning, which there are not (5, ILLEGAL REQUEST).
            sdparm --all --long $disk || (($? == 5))
            sdparm --get=WCE $disk | grep 'WCE *1'
            sg_logs --all $disk
            sg_logs --temperature $disk || true
            sg_opcodes $disk
            sg_opcodes --rctd $disk
            sg_opcodes --tmf $disk | grep 'Abort task'
            sg_opcodes --opcode=0x2a $disk | grep -i write
            sg_opcodes --opcode=0x5f,6 $disk
            sg_get_lba_status --lba=0 $disk
            sg_sync $disk
            sg_verify --lba=0 --count=64 $disk
            sg_senddiag --test $disk
            sg_start --start $disk
            # A command that nobody has: ILLEGAL REQUEST, INVALID COMMAND OPERATION CODE.
            refused 9 sg_raw $disk ff 00 00 00 00 00
        done
        quiet_kernel
        "#,
        );
    }

    #[test]
    #[ignore = "long tier"]
    fn sg3_utils_modify_medium() {
        with_two_disks(
            r#"
        head -c 512 /dev/urandom >/run/new
        head -c 512 /dev/zero >/run/zeros
        cat /run/zeros /run/new >/run/both
        block() { dd if=$1 bs=512 skip=$2 count=1 iflag=direct status=none; }
        for disk in $D $E; do
            # COMPARE AND WRITE; the second time it finds something else (exit code 14: MISCOMPARE).
            sg_compare_and_write --in=/run/both --lba=8 --num=1 --xferlen=1024 $disk
            block $disk 8 | cmp - /run/new
            refused 14 sg_compare_and_write --in=/run/both --lba=8 --num=1 --xferlen=1024 $disk
            sg_write_same --16 --in=/run/new --lba=64 --num=8 --xferlen=512 $disk
            block $disk 71 | cmp - /run/new
            block $disk 72 | cmp - /run/zeros
            sg_write_same --10 --in=/run/new --lba=64 --num=1 --xferlen=512 $disk
            sg_write_same --16 --unmap --lba=64 --num=4 --xferlen=512 --in=/run/zeros $disk
            block $disk 64 | cmp - /run/zeros
            block $disk 68 | cmp - /run/new
            sg_unmap --lba=64 --num=64 $disk
            block $disk 68 | cmp - /run/zeros
            sg_verify --lba=64 --count=1 --ndo=512 --in=/run/zeros $disk
            refused 14 sg_verify --lba=8 --count=1 --ndo=512 --in=/run/zeros $disk
            sg_dd if=/run/new of=$disk bs=512 seek=128 count=1 oflag=fua
            sg_dd if=$disk of=/run/dd bs=512 skip=128 count=1 iflag=dpo
            cmp /run/dd /run/new
        done
        # EXTENDED COPY, within a LUN and between two.
        verified $D 8
        sg_xcopy if=$D of=$E bs=512 count=16384 seek=2048
        cmp -n 8388608 -i 0:1048576 $D $E
        sg_xcopy if=$E of=$E bs=512 count=8192 skip=2048 seek=65536
        cmp -n 4194304 -i 0:33554432 $D $E
        sg_copy_results --params $D
        quiet_kernel
        "#,
        );
    }
}
