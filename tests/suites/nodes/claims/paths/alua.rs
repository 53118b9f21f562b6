//! Claims follow ALUA states. Relays make the target's two portal groups behave as two gateways.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use super::*;

const OPTIMIZED: u8 = 0;
const NON_OPTIMIZED: u8 = 1;
const STANDBY: u8 = 2;

#[derive(Default)]
struct Alua {
    states: [u8; 2],
    attention: [bool; 2],
    /// Sense key, ASC and ASCQ for commands that were not passed on, by port and task tag.
    refused: HashMap<(usize, Vec<u8>), [u8; 3]>,
}

impl Alua {
    fn request(&mut self, port: usize, pdu: &mut Lie) {
        let (1, Some([opcode, ..])) = (pdu.opcode(), pdu.cdb) else { return };
        let sense = match opcode {
            0x12 => return,
            _ if std::mem::take(&mut self.attention[port]) => [6, 0x2a, 0x06],
            0x5e | 0x5f | 0xa3 => return,
            _ if self.states[port] == STANDBY => [2, 0x04, 0x0b],
            _ => return,
        };
        // An invalid opcode makes the target fail the command. `response` then replaces the sense code.
        pdu.header[32] = 0xff;
        self.refused.insert((port, pdu.header[16..20].to_vec()), sense);
    }

    fn response(&mut self, port: usize, pdu: &mut Lie) {
        if pdu.code() == Some((0x20, 0))
            && let Some(sense) = self.refused.remove(&(port, pdu.header[16..20].to_vec()))
        {
            [pdu.data[4], pdu.data[14], pdu.data[15]] = sense;
        } else if let (0x25, Some([0xa3, 0x0a, ..])) = (pdu.opcode(), pdu.cdb) {
            let group =
                |port: u8| [self.states[usize::from(port) - 1], 0x0f, 0, port, 0, 0, 0, 1, 0, 0, 0, port];
            let data = [&[0, 0, 0, 24][..], &group(1), &group(2)].concat();
            let residual = u32::from_be_bytes(pdu.header[44..48].try_into().unwrap());
            let residual = residual - u32::try_from(data.len() - pdu.data.len()).unwrap();
            pdu.header[44..48].copy_from_slice(&residual.to_be_bytes());
            pdu.data = data;
        }
    }
}

/// The portals of the gateways, and a function that changes their states.
fn gateways(setup: &TwoGroups, states: [u8; 2]) -> ([SocketAddr; 2], impl Fn([u8; 2]) + use<>) {
    let alua = Arc::new(Mutex::new(Alua { states, ..Alua::default() }));
    let portals = [0, 1].map(|port| {
        let (requests, responses) = (alua.clone(), alua.clone());
        let requests = move |pdu: &mut Lie| requests.lock().unwrap().request(port, pdu);
        let responses = move |pdu: &mut Lie| responses.lock().unwrap().response(port, pdu);
        Liar::to(setup.relays[port].portal(), Box::new(requests), Box::new(responses)).portal()
    });
    let change = move |states| {
        let mut alua = alua.lock().unwrap();
        (alua.states, alua.attention) = (states, [true; 2]);
    };
    (portals, change)
}

#[test]
fn claim_follows_active_port() {
    for mode in MODES {
        with_two_groups(async |setup| {
            let (portals, change) = gateways(setup, [STANDBY, OPTIMIZED]);
            let node = setup.open(1, mode, &portals).await;
            node.acquire().await.unwrap();
            let own = key(&node);
            assert_eq!(group(&node), Some(2));
            for (states, active) in [([OPTIMIZED, STANDBY], 1), ([STANDBY, NON_OPTIMIZED], 2)] {
                change(states);
                write(&node, 0, active.into()).await.unwrap();
                node.submit(Io::Flush).await.unwrap();
                assert_eq!((group(&node), registrations(&node).await), (Some(active), vec![own]));
            }
            // While no gateway is active, requests wait.
            change([STANDBY, STANDBY]);
            let (written, ()) = tokio::join!(write(&node, 0, 3), async {
                until(|| group(&node).is_none()).await;
                change([OPTIMIZED, STANDBY]);
            });
            written.unwrap();
            assert_eq!(stamp(&node, 0).await, 3);
        });
    }
}

#[test]
fn claim_moves_to_optimized_port() {
    with_two_groups(async |setup| {
        let (portals, change) = gateways(setup, [NON_OPTIMIZED, OPTIMIZED]);
        let node = setup.open(1, EXCLUSIVE, &portals).await;
        node.acquire().await.unwrap();
        until(|| group(&node) == Some(2)).await;
        write(&node, 0, 1).await.unwrap();

        setup.relays[0].set(Valve::Closed);
        change([OPTIMIZED, NON_OPTIMIZED]);
        write(&node, 0, 2).await.unwrap();
        assert_eq!(group(&node), Some(2));

        setup.relays[0].set(Valve::Open);
        until(|| group(&node) == Some(1)).await;
        node.submit(Io::Flush).await.unwrap();
        assert_eq!((stamp(&node, 0).await, registrations(&node).await), (2, vec![key(&node)]));
    });
}
