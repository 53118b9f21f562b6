//! The outage that the client saw, split into Lunkeep's share and PostgreSQL's.

use std::fmt::Write as _;
use std::time::Duration;

use lunkeep_initiator_node::node_daemon::journal::Entry;
use lunkeep_initiator_node::node_daemon::policy::EventKind;

use super::Fault;
use super::client::Commit;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Outage {
    total: Duration,
    /// The part of the outage attributed to PostgreSQL: its clean shutdown, plus its startup, counted from
    /// when it has been launched and the IP address is up. The rest is attributed to Lunkeep, including the
    /// resource agents and any time in which PostgreSQL and Lunkeep work concurrently.
    postgresql: Duration,
}

impl Outage {
    /// The longest gap between two commits that ends after `fault`. `events` are those of all nodes.
    pub(super) fn of(fault: Duration, commits: &[Commit], events: &[Entry]) -> Self {
        let gaps = commits.windows(2).map(|pair| (pair[0].at, pair[1].at)).filter(|(_, to)| *to > fault);
        let (from, to) = gaps.max_by_key(|(from, to)| *to - *from).unwrap();
        let last = |wanted: &dyn Fn(&Entry) -> bool| {
            let times =
                events.iter().filter(|event| wanted(event)).map(|event| Duration::from_millis(event.time));
            times.filter(|time| *time >= fault).max().map(|time| time.clamp(from, to))
        };
        let of = |kind: EventKind, resource: &str| {
            last(&|event| event.event == kind && event.resource.as_deref() == Some(resource))
        };
        let said =
            |text: &str| last(&|event| event.event == EventKind::Output && event.detail.contains(text));
        let ready = of(EventKind::Starting, "postgresql")
            .map(|at| at.max(of(EventKind::Started, "address").unwrap_or(at)));
        let shutdown = said("received fast shutdown request").zip(said("database system is shut down"));
        let shutdown = shutdown.map(|(begin, end)| end.min(ready.unwrap_or(to)).saturating_sub(begin));
        Self { total: to - from, postgresql: to - ready.unwrap_or(to) + shutdown.unwrap_or_default() }
    }
}

pub(super) fn table(outages: &[(Fault, Outage)], rows: usize) -> String {
    let mut text = format!("PostgreSQL example: {rows} rows committed; outage in ms, median / maximum\n");
    writeln!(text, "{:<14}{:>6}{:>16}{:>16}{:>16}", "fault", "count", "client", "Lunkeep", "PostgreSQL")
        .unwrap();
    for fault in Fault::ALL {
        let own: Vec<_> =
            outages.iter().filter(|(kind, _)| *kind == fault).map(|(_, outage)| outage).collect();
        write!(text, "{:<14}{:>6}", format!("{fault:?}"), own.len()).unwrap();
        let shares: [fn(&Outage) -> Duration; 3] =
            [|it| it.total, |it| it.total - it.postgresql, |it| it.postgresql];
        for share in shares {
            let mut times: Vec<_> = own.iter().map(|outage| share(outage).as_millis()).collect();
            times.sort_unstable();
            write!(text, "{:>16}", format!("{} / {}", times[times.len() / 2], times[times.len() - 1]))
                .unwrap();
        }
        text.push('\n');
    }
    text
}

#[test]
fn outage_time_is_split_between_lunkeep_and_postgresql() {
    let ms = Duration::from_millis;
    let commits = [0, 990, 1010, 3000, 3010].map(|at| Commit { row: at, at: ms(at) });
    let event = |time, event, resource: &str, detail: &str| Entry {
        time,
        node: "a".into(),
        event,
        group: None,
        resource: Some(resource.into()),
        detail: detail.into(),
    };
    let events = [
        event(500, EventKind::Starting, "postgresql", ""),
        event(1005, EventKind::Output, "postgresql", "LOG:  received fast shutdown request"),
        event(1110, EventKind::Output, "postgresql", "LOG:  database system is shut down"),
        event(2000, EventKind::Starting, "postgresql", ""),
        event(2500, EventKind::Started, "address", ""),
    ];
    for (count, postgresql) in [(1, 0), (4, 1100), (5, 600)] {
        let expected = Outage { total: ms(1990), postgresql: ms(postgresql) };
        assert_eq!(Outage::of(ms(1000), &commits, &events[..count]), expected);
    }
}
