//! Decides which backups `prune` keeps, and why. It does no I/O.
//!
//! The rules are those of restic: each keeps the newest backup of its most recent periods that have one, and a backup
//! stays if any rule keeps it. They apply to each disk by itself, so that backups of some LUNs never push out the
//! last ones of others. A backup that is kept for one disk stays whole.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::Serialize;

const DAY: u64 = 24 * 60 * 60;

/// How many backups each rule keeps.
#[derive(Clone, Copy, Debug, Default)]
pub struct Policy {
    pub newest: usize,
    pub daily: usize,
    pub weekly: usize,
    pub monthly: usize,
    /// For how many days a deleted disk stays in its last backup, even if no rule keeps that.
    pub deleted_days: u64,
}

/// What the rules need to know of a backup.
pub(super) struct Entry<'a> {
    pub(super) number: u64,
    /// Seconds since 1970.
    pub(super) created: u64,
    /// The designators of its disks.
    pub(super) disks: Vec<&'a str>,
}

/// Why a backup stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    Newest,
    Daily,
    Weekly,
    Monthly,
    /// A rule has found fewer periods than it may keep.
    Oldest,
    /// It is the last backup of a deleted disk.
    Deleted,
}

/// A backup that stays.
#[derive(Debug, Default)]
pub(super) struct Verdict<'a> {
    pub(super) reasons: BTreeSet<Reason>,
    /// The disks for which it stays.
    pub(super) disks: BTreeSet<&'a str>,
}

impl Verdict<'_> {
    /// Whether its other disks stay too.
    pub(super) fn is_whole(&self) -> bool {
        self.reasons.iter().any(|reason| *reason != Reason::Deleted)
    }
}

/// The backups that stay, by their numbers. `backups` has the newest first. `deleted` has the number of each
/// deleted disk's last backup. Days, weeks and months are those of `zone`.
pub(super) fn decide<'a>(
    backups: &[Entry<'a>],
    deleted: &BTreeMap<String, u64>,
    policy: &Policy,
    zone: &TimeZone,
) -> BTreeMap<u64, Verdict<'a>> {
    let mut kept = BTreeMap::<u64, Verdict<'a>>::new();
    let (Some(newest), Some(oldest)) = (backups.first(), backups.last()) else { return kept };
    let mut of_disks = BTreeMap::<&str, Vec<&Entry<'_>>>::new();
    for backup in backups {
        for disk in &backup.disks {
            of_disks.entry(disk).or_default().push(backup);
        }
    }
    for (disk, own) in of_disks {
        let mut keep = |number, reason| {
            let verdict: &mut Verdict<'a> = kept.entry(number).or_default();
            verdict.reasons.insert(reason);
            verdict.disks.insert(disk);
        };
        let last = own[0];
        // A disk that has a newer backup than the record says has been restored.
        if deleted.get(disk).is_some_and(|number| *number >= last.number) && last.number < newest.number {
            if newest.created.saturating_sub(last.created) < policy.deleted_days.saturating_mul(DAY) {
                keep(last.number, Reason::Deleted);
            }
            continue;
        }
        for backup in own.iter().take(policy.newest) {
            keep(backup.number, Reason::Newest);
        }
        let rules = [
            (Reason::Daily, policy.daily),
            (Reason::Weekly, policy.weekly),
            (Reason::Monthly, policy.monthly),
        ];
        for (rule, count) in rules {
            let periods = own.chunk_by(|one, next| period(rule, one, zone) == period(rule, next, zone));
            let chosen = Vec::from_iter(periods.take(count).map(|period| period[0].number));
            for number in &chosen {
                keep(*number, rule);
            }
            if chosen.len() < count && !chosen.contains(&oldest.number) && oldest.disks.contains(&disk) {
                keep(oldest.number, Reason::Oldest);
            }
        }
    }
    kept
}

/// The year, and the day, week or month in it, in which `backup` was made.
fn period(rule: Reason, backup: &Entry<'_>, zone: &TimeZone) -> (i16, i16) {
    let seconds = i64::try_from(backup.created).unwrap_or(i64::MAX);
    let time = zone.to_datetime(Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX));
    match rule {
        Reason::Weekly => (time.iso_week_date().year(), time.iso_week_date().week().into()),
        Reason::Monthly => (time.year(), time.month().into()),
        _ => (time.year(), time.day_of_year()),
    }
}

#[cfg(test)]
mod tests {
    use jiff::tz::offset;

    use super::*;

    /// Friday, 2027-01-01, at midnight in UTC.
    const NEW_YEAR: u64 = 1_798_761_600;

    /// One backup of `disks(day)` at 23:00 of each day. Its number is the day of the year.
    fn nightly(days: u64, disks: impl Fn(u64) -> Vec<&'static str>) -> Vec<Entry<'static>> {
        let entry = |day| Entry { number: day, created: NEW_YEAR + day * DAY - 3600, disks: disks(day) };
        (1..=days).rev().map(entry).collect()
    }

    fn numbers(backups: &[Entry<'_>], policy: Policy, zone: &TimeZone) -> Vec<u64> {
        decide(backups, &BTreeMap::new(), &policy, zone).into_keys().collect()
    }

    #[test]
    fn rules_keep_the_last_backup_of_each_local_period() {
        let backups = nightly(100, |_| vec!["a"]);
        let policy = Policy { daily: 2, weekly: 3, monthly: 3, ..Policy::default() };
        // Days 87 and 94 are Sundays, and days 59 and 90 end February and March.
        assert_eq!(numbers(&backups, policy, &TimeZone::UTC), [59, 87, 90, 94, 99, 100]);
        assert_eq!(numbers(&backups, policy, &TimeZone::fixed(offset(2))), [58, 86, 89, 93, 99, 100]);
    }

    #[test]
    fn periods_without_a_backup_do_not_count_and_spare_periods_keep_the_oldest() {
        let mut backups = nightly(40, |_| vec!["a"]);
        backups.retain(|backup| !(20..40).contains(&backup.number));
        assert_eq!(numbers(&backups, Policy { daily: 3, ..Policy::default() }, &TimeZone::UTC), [18, 19, 40]);
        assert_eq!(numbers(&backups, Policy { monthly: 2, ..Policy::default() }, &TimeZone::UTC), [19, 40]);
        assert_eq!(
            numbers(&backups, Policy { monthly: 3, ..Policy::default() }, &TimeZone::UTC),
            [1, 19, 40]
        );
    }

    #[test]
    fn only_a_deleted_disk_expires_and_it_keeps_no_other_disk() {
        let policy = Policy { newest: 2, deleted_days: 30, ..Policy::default() };
        let deleted = BTreeMap::from([("b".to_owned(), 5)]);
        let lab = |days| nightly(days, |day| if day <= 5 { vec!["a", "b"] } else { vec!["a"] });
        assert_eq!(numbers(&lab(300), policy, &TimeZone::UTC), [4, 5, 299, 300]);

        let kept = decide(&lab(34), &deleted, &policy, &TimeZone::UTC);
        assert_eq!(Vec::from_iter(kept.keys().copied()), [5, 33, 34]);
        assert!(!kept[&5].is_whole() && kept[&5].disks == BTreeSet::from(["b"]));
        assert_eq!(Vec::from_iter(decide(&lab(35), &deleted, &policy, &TimeZone::UTC).into_keys()), [34, 35]);
    }
}
