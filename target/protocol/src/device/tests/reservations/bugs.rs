//! Regression cases for bugs found in other targets. Those that need a stalled medium are in
//! [`fence`](super::super::fence), and those that need files are in `store`.

use super::run;

macro_rules! regressions {
    ($($name:ident: $case:literal;)*) => {$(
        #[test]
        fn $name() {
            run(stringify!($name), $case);
        }
    )*};
}

regressions! {
    preempt_and_abort_removes_non_holder: "
        a register 0 1 -> good
        b register 0 2 -> good
        c register 0 3 -> good
        a reserve 1 5 -> good
        b abort 2 3 5 -> good
        c ua -> 2a05
        c write -> conflict
        a keys -> 1 2
        a held -> 5 1";
    unregister_keeps_all_registrants_reservation: "
        a register 0 1 -> good
        b register 0 2 -> good
        a reserve 1 8 -> good
        a register 1 0 -> good
        b held -> 8 0
        b ua -> none
        a read -> conflict
        b register 2 0 -> good
        a read -> good";
    compatible_spc2_reserve_returns_good: "
        a register 0 1 -> good
        b register 0 2 -> good
        a reserve 1 5 -> good
        a reserve6 -> good
        b reserve6 -> good
        b release10 -> good
        c reserve6 -> conflict
        c release6 -> conflict
        a held -> 5 1";
    move_keeps_type_and_replaces_key: "
        a register 0 1 -> good
        b register 0 2 -> good
        a reserve 1 3 -> good
        a move 1 9 @b unreg -> good
        b held -> 3 9
        b status -> b1:9*
        a read -> conflict";
    generation_advances_once_per_command: "
        a generation -> 0
        a register 0 1 alltg -> good
        a generation -> 1
        a status -> a1:1+ a2:1+
        a register 1 0 alltg -> good
        a generation -> 2
        a register 0 1 -> good
        a reserve 1 1 -> good
        a release 1 1 -> good
        a generation -> 3
        a register 7 7 -> conflict
        a generation -> 3";
    release_with_wrong_type_is_invalid: "
        a register 0 1 -> good
        a reserve 1 5 -> good
        a release 1 6 -> 5/2604
        a held -> 5 1
        b reserve 2 1 -> conflict
        b release 2 5 -> conflict
        b clear 2 -> conflict
        a release 1 5 -> good
        b reserve 2 1 -> conflict
        b clear 2 -> conflict";
    write_exclusive_blocks_non_data_commands: "
        a register 0 1 -> good
        a reserve 1 1 -> good
        b sync -> conflict
        b stop -> conflict
        b unmap -> conflict
        b read -> good
        b start -> good";
    attentions_are_per_nexus: "
        a login
        a2 login
        a register 0 1 -> good
        b register 0 2 -> good
        b clear 2 -> good
        a ua -> 2a03
        a2 ua -> none";
    forced_persistence_overrides_aptpl: "
        force_aptpl
        a register 0 1 -> good
        a reserve 1 1 -> good
        power cut
        b write -> conflict
        a held -> 1 1";
    full_status_is_complete: "
        a register 0 1 alltg -> good
        b register 0 2 -> good
        b reserve 2 5 -> good
        b status -> a1:1+ a2:1+ b1:2*";
    clearing_aptpl_keeps_forced_persistence: "
        a register 0 1 aptpl -> good
        a reserve 1 1 -> good
        b register 0 2 -> good
        power cut
        a keys -> none
        force_aptpl
        a register 0 1 aptpl -> good
        a reserve 1 1 -> good
        b register 0 2 -> good
        power cut
        a keys -> 1 2
        a held -> 1 1";
    logged_out_registrants_get_attentions: "
        a register 0 1 -> good
        b register 0 2 -> good
        b logout
        a preempt 1 2 1 -> good
        b ua -> 2a05";
    all_registrants_type_excludes_unregistered: "
        a register 0 1 -> good
        a reserve 1 7 -> good
        b write -> conflict
        b release 0 7 -> conflict
        a reserve 1 7 -> good
        b read -> good";
    all_registrants_release_ends_reservation: "
        a register 0 1 -> good
        b register 0 2 -> good
        a reserve 1 7 -> good
        b release 2 7 -> good
        a ua -> 2a04
        a held -> none
        c write -> good";
    read_reservation_shows_changed_key: "
        a register 0 1 -> good
        a reserve 1 1 -> good
        a register 1 fedcba9876543210 -> good
        a held -> 1 fedcba9876543210
        a status -> a1:fedcba9876543210*";
    registration_outlives_session: "
        a register 0 1 -> good
        a reserve 1 1 -> good
        a logout
        b login
        b write -> conflict
        a ua -> none
        a write -> good
        a keys -> 1";
    preempt_of_unknown_key_conflicts: "
        a register 0 1 -> good
        b register 0 2 -> good
        a reserve 1 1 -> good
        b preempt 2 9 1 -> conflict
        b abort 2 9 1 -> conflict
        b preempt 2 0 1 -> 5/2600
        a held -> 1 1";
    verify_is_allowed_like_read: "
        a register 0 1 -> good
        b register 0 2 -> good
        a reserve 1 6 -> good
        b verify -> good
        c verify -> conflict";
    release_and_preempt_raise_correct_attentions: "
        a register 0 1 -> good
        b register 0 2 -> good
        a reserve 1 1 -> good
        a release 1 1 -> good
        b ua -> none
        a reserve 1 6 -> good
        a release 1 6 -> good
        b ua -> 2a04
        a ua -> none
        a preempt 1 2 1 -> good
        b ua -> 2a05";
    move_requires_reservation: "
        a register 0 1 -> good
        a move 1 9 @b -> 5/2400
        b move 1 9 @a -> 5/2400
        a keys -> 1";
    fenced_node_cannot_stop_unit: "
        a register 0 1 -> good
        a reserve 1 3 -> good
        b start -> good
        b stop -> conflict";
    each_path_has_own_registration: "
        a register 0 1 -> good
        a2 register 0 1 -> good
        b register 0 2 -> good
        b keys -> 1 1 2
        a register 1 0 -> good
        b keys -> 1 2";
}
