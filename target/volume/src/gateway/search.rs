//! Searches for a RADOS object in all pools and namespaces that the Ceph user may read.

use std::time::{Duration, Instant};

use super::error::Result;
use super::sync::spawn;
use crate::ceph::{Client, ImageName};
use crate::tasks;

/// Time limit for a search, so that an unavailable pool does not block the LUNs in other pools.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `read` in every RADOS namespace. Returns the results and the names of the pools that timed out. The
/// result from the client's own namespace comes first; errors in other namespaces are ignored. The namespaces
/// of the `known` images are read even if the Ceph user lacks permission to list them.
pub(super) fn everywhere<T: Send + 'static>(
    client: &Client,
    known: &[ImageName],
    timeout: Duration,
    read: impl Fn(&Client) -> Result<T> + Clone + Send + 'static,
) -> Result<(Vec<T>, Vec<String>)> {
    let (mut found, mut pools) = (vec![read(client)?], client.pools()?);
    let (sender, results) = tasks::channel();
    for pool in pools.clone() {
        let (client, read, sender) = (client.clone(), read.clone(), sender.clone());
        let known = Vec::from_iter(known.iter().filter(|name| name.pool == pool).cloned());
        spawn("gateway-search", move || {
            let mut places = client.namespaces_of(&pool).unwrap_or_default();
            for name in known {
                if places.iter().all(|place| place.name_of(&name.image) != name) {
                    places.extend(client.at(&name));
                }
            }
            places.retain(|place| place.name_of("") != client.name_of(""));
            let found: Vec<T> = places.iter().flat_map(read).collect();
            drop((client, places));
            sender.send((pool, found));
        })?;
    }
    let deadline = Instant::now() + timeout;
    while !pools.is_empty() {
        let Ok((pool, more)) = results.recv_timeout(deadline.saturating_duration_since(Instant::now()))
        else {
            tracing::warn!(
                pools = pools.join(", "),
                "pools do not respond; their LUN numbers are not compared"
            );
            break;
        };
        pools.retain(|other| *other != pool);
        found.extend(more);
    }
    Ok((found, pools))
}
