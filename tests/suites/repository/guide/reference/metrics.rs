//! Generates the reference of metrics from what a server, a gateway and a cluster node report.

use std::net::TcpStream;
use std::process::Command;

use lunkeep_tests::ceph::Pool;
use lunkeep_tests::http::Door;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{Daemon, wait_until};
use lunkeep_tests::served::Served;
use lunkeep_tests::target::{Folder, Target};

use super::{PROGRAMS, assert_current, read};

const PAGE: &str = "docs/reference/metrics.md";

/// Labels that always have a series for each possible value, so that a scrape shows all values.
const ENUMERATED: [&str; 5] = ["event", "operation", "outcome", "state", "status"];

/// Labels that the page explains once instead of in each row.
const IMPLIED: [&str; 3] = ["target", "lun", "le"];

struct Metric {
    name: String,
    kind: String,
    help: String,
    /// The names and values of the labels of all samples.
    labels: Vec<(String, String)>,
    has_sample: bool,
}

impl Metric {
    fn is_per_lun(&self) -> bool {
        self.name.starts_with("lun_")
    }

    fn row(&self) -> String {
        let mut labels = Vec::new();
        for (label, _) in self.labels.iter().filter(|(label, _)| !IMPLIED.contains(&label.as_str())) {
            let mut text = format!("`{label}`");
            if ENUMERATED.contains(&label.as_str()) {
                let values = self.labels.iter().filter(|(own, _)| own == label).map(|(_, value)| &**value);
                text = format!("{text} ({})", values.collect::<Vec<_>>().join(", "));
            }
            if !labels.contains(&text) {
                labels.push(text);
            }
        }
        format!("| `{}` | {} | {} | {} |\n", self.name, self.kind, labels.join(", "), self.help)
    }
}

fn scrape(door: Door<'_>) -> Vec<Metric> {
    let mut metrics: Vec<Metric> = Vec::new();
    for line in door.ask("GET", "/metrics", None).body.lines() {
        if let Some(rest) = line.strip_prefix("# HELP lunkeep_") {
            let (name, help) = rest.split_once(' ').unwrap();
            let (name, help) = (name.to_owned(), help.to_owned());
            metrics.push(Metric { name, kind: String::new(), help, labels: Vec::new(), has_sample: false });
            continue;
        }
        let metric = metrics.last_mut().unwrap();
        if line.starts_with("# TYPE ") {
            line.rsplit(' ').next().unwrap().clone_into(&mut metric.kind);
            continue;
        }
        metric.has_sample = true;
        assert_eq!(metric.is_per_lun(), line.contains("{target=\"") && line.contains(",lun=\""), "{line}");
        let Some((_, labels)) = line.rsplit_once("\"} ").and_then(|(series, _)| series.split_once('{'))
        else {
            continue;
        };
        for (name, value) in labels.split("\",").map(|pair| pair.split_once("=\"").unwrap()) {
            let label = (name.to_owned(), value.to_owned());
            if !metric.labels.contains(&label) {
                metric.labels.push(label);
            }
        }
    }
    metrics
}

/// Scrapes until all metrics have samples, because only samples show the labels.
fn scrape_with_samples(door: Door<'_>, is_wanted: impl Fn(&Metric) -> bool) -> Vec<Metric> {
    let mut metrics = Vec::new();
    wait_until("every metric has a sample", || {
        metrics = scrape(door);
        metrics.retain(&is_wanted);
        !metrics.is_empty() && metrics.iter().all(|metric| metric.has_sample)
    });
    metrics
}

fn table<'a>(metrics: impl IntoIterator<Item = &'a Metric>) -> String {
    let mut metrics: Vec<_> = metrics.into_iter().collect();
    metrics.sort_by_key(|metric| &metric.name);
    let rows: String = metrics.into_iter().map(Metric::row).collect();
    format!("| Metric | Type | Labels | Meaning |\n|---|---|---|---|\n{rows}")
}

/// The metrics that a gateway has in addition to those of `server`; `None` without Ceph.
fn of_gateway(server: &[Metric]) -> Option<Vec<Metric>> {
    let (pool, folder) = (Pool::shared()?, Folder::new());
    let disk = format!("{},size=4M", pool.image("disk"));
    let (name, state) = ("iqn.2026-11.org.example:ha", folder.name("state"));
    let flags = ["--gateway", "a", "--iqn", name, "--state", &state, "--disk", &disk].map(str::to_owned);
    let gateway = Target::serve(PROGRAMS, flags.into_iter().chain(pool.flags()));
    let is_new = |metric: &Metric| server.iter().all(|own| own.name != metric.name);
    Some(scrape_with_samples(Door::Socket(gateway.socket()), is_new))
}

fn of_node(served: &Served) -> Vec<Metric> {
    let address = own_address();
    let metrics = own_address();
    let config = format!(
        r#"cluster = "lab"
        state = "node"
        node = [{{ name = "a", addresses = ["{address}"], metrics = "{metrics}" }}]
        [[group]]
        name = "data"
        lun = [{{ url = "{}" }}]
        resource = [{{ name = "nothing", start = "true", stop = "true" }}]"#,
        served.target.url(0)
    );
    let config = served.folder.write_cluster("cluster.toml", config);
    let mut node =
        Daemon::start(Command::new(PROGRAMS.initiator).arg("node").arg(config).args(["--name", "a"]));
    wait_until("the node serves metrics", || {
        assert!(node.is_alive(), "{node}");
        TcpStream::connect(metrics).is_ok()
    });
    scrape_with_samples(Door::Web(metrics, None), |_| true)
}

#[test]
#[ignore = "system tier"]
fn metrics_are_current() {
    let served = Served::disk(PROGRAMS, "disk.raw,size=8M");
    let server = scrape(Door::Socket(served.target.socket()));
    let (lun, whole): (Vec<_>, Vec<_>) = server.iter().partition(|metric| metric.is_per_lun());
    // Without Ceph, the gateways' table stays as it is.
    let gateway = of_gateway(&server).map(|metrics| table(&metrics)).unwrap_or_else(|| {
        let page = read(PAGE);
        format!("{}\n", page.split("### Gateways\n\n").nth(1).unwrap().split("\n\n").next().unwrap())
    });
    let page = format!(
        "# Metrics\n\n\
        `/metrics` is in the Prometheus text format. All names begin with `lunkeep_`, and no label contains an \
        initiator name.\nThe `lun_` metrics also have the labels `target` and `lun`, up to a \
        [limit](limits.md#maxima).\n\n\
        ## Target\n\n{}\n### LUNs\n\n{}\n### Gateways\n\n{gateway}\n\
        ## Cluster nodes\n\n\
        A node serves these if its [`[[node]]`](cluster-configuration.md#node) has `metrics`. Gauges show the \
        cluster as that node sees it,\nincluding [readiness](../concepts/clusters.md#readiness); counters cover \
        only that node.\n\n{}",
        table(whole),
        table(lun),
        table(&of_node(&served)),
    );
    assert_current(PAGE, &page);
}
