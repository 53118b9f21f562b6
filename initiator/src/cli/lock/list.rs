//! `lock --list`: shows lock holders and waiters, without claiming the LUN.

use serde_json::json;

use super::super::claim::status;
use super::super::failure::{Exit, Failure};
use super::super::output;
use super::Arguments;
use crate::cluster::claim::driver::DiskLayout;
use crate::cluster::lock::{Listed, Mode, Span, Standing};

pub(super) async fn run(arguments: &Arguments) -> Result<(), Failure> {
    let (url, connection) = (arguments.lock_lun.as_ref().unwrap_or(&arguments.url), &arguments.connection);
    let lun = arguments.open(url, 0, 0, DiskLayout::Auto).await?;
    let listed = lun.list_locks().await;
    lun.close().await;
    drop(lun);
    let listed = match listed.map_err(Failure::from) {
        Err(Failure { exit: Exit::Conflict, .. }) => {
            let why = status::explain(url, connection).await?;
            let message = format!("cannot read the locks while the LUN is claimed exclusively: {why}");
            return Err(Failure { exit: Exit::Conflict, message });
        }
        listed => listed?,
    };
    if connection.json {
        output::json(&listed.iter().map(document).collect::<Vec<_>>());
    } else if listed.is_empty() {
        output::line("no locks are held");
    } else {
        listed.iter().for_each(|one| output::line(line(one)));
    }
    Ok(())
}

fn words(listed: &Listed) -> (&'static str, &'static str) {
    let mode = |mode| if matches!(mode, Mode::Shared) { "shared" } else { "exclusive" };
    match listed.entry.standing {
        Standing::Holds { mode: of, .. } => ("held", mode(of)),
        Standing::Waits { mode: of } => ("waiting", mode(of)),
        Standing::Recovered => ("recovered", "exclusive"),
    }
}

fn document(listed: &Listed) -> serde_json::Value {
    let ((state, mode), entry) = (words(listed), &listed.entry);
    let range = (entry.span != Span::ALL).then(|| json!([entry.span.start(), entry.span.end()]));
    json!({
        "name": entry.resource.to_string(),
        "range": range,
        "state": state,
        "mode": mode,
        "key": entry.owner.to_string(),
        "registered": listed.registered,
    })
}

fn line(listed: &Listed) -> String {
    let ((state, mode), entry) = (words(listed), &listed.entry);
    let range = if entry.span == Span::ALL {
        String::new()
    } else {
        format!(" {}-{}", entry.span.start(), entry.span.end())
    };
    let dead = if listed.registered { "" } else { " (no longer registered)" };
    format!("{}{range}: {state} {mode} by {}{dead}", entry.resource, entry.owner)
}
