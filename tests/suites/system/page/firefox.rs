//! The main tests once more, in Firefox.

mod long {
    use crate::page::*;

    macro_rules! in_firefox {
        ($($($module:ident)::+ => $name:ident,)*) => {$(
            #[test]
            #[ignore = "long tier"]
            fn $name() {
                ENGINE.set(Engine::Firefox);
                $($module::)+$name();
            }
        )*};
    }

    in_firefox! {
        controls => administrator_adds_a_lun,
        controls => administrator_converts_renames_and_deletes_a_lun,
        controls => revert_names_every_target_and_host_that_it_affects,
        failover => dead_nodes_are_gone_and_keep_their_names_across_restarts,
        failover => page_and_ctl_tell_a_planned_move_from_a_crash,
        failover => relay_is_no_takeover,
        failover::long => standby_is_healthy_after_both_nodes_have_restarted,
        large => large_lab_is_short_and_puts_its_problems_first,
        outages => hung_target_is_reported_and_its_lanes_agree_afterwards,
        outages => lane_belongs_to_the_disk_and_not_to_its_number,
        outages => seven_tabs_work,
        overview => names_from_initiators_stay_text,
        overview => stalled_lun_or_damaged_catalog_hides_no_other_snapshots,
        random => page_agrees_with_ctl_after_every_step,
        tokens => any_wrong_token_gets_another_try,
    }
}
