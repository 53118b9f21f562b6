//! A command that cannot log in or transfer names the cause and a next step.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;

use lunkeep_common::pdu::BHS_LEN;
use lunkeep_tests::programs;
use lunkeep_tests::served::Served;

use super::fixture::run_with_state;

const ADMITTED: &str = "iqn.2026-11.org.example:admitted";
const STRANGER: &str = "iqn.2026-11.org.example:stranger";
const MTU: usize = 1500;

fn serve() -> Served {
    Served::disk(programs!(), "disk.raw,size=4M")
}

fn admit_with_chap(served: &Served) {
    served.folder.write("secret", "the right secret");
    let secret = served.folder.name("secret");
    served.ctl(&format!("access allow {ADMITTED} --chap-user a --chap-secret-file {secret}"));
}

#[test]
fn refused_login_names_the_initiator_and_a_next_step() {
    let served = serve();
    admit_with_chap(&served);
    served.folder.write("wrong", "the wrong secret");
    let url = served.target.url(0);
    let wrong = served.folder.name("wrong");

    let stranger = ["info", &url, "--initiator-name", STRANGER];
    let error = run_with_state(programs!(), &served.folder, &stranger).expect_failure();
    assert!(error.contains(&format!("its rules do not admit {STRANGER}")), "{error}");
    assert!(error.contains("`lunkeep-target ctl status`"), "{error}");

    let guess =
        ["info", &url, "--initiator-name", ADMITTED, "--chap-user", "a", "--chap-secret-file", &wrong];
    let error = run_with_state(programs!(), &served.folder, &guess).expect_failure();
    assert!(error.contains(&format!("the secret that the target has for {ADMITTED}")), "{error}");
    assert!(error.contains("`lunkeep-target ctl status`"), "{error}");
}

#[test]
fn access_show_says_who_needs_no_authentication() {
    let served = serve();
    let show =
        || programs!().target(["ctl", "--socket", served.target.socket(), "access", "show"]).expect_success();
    let heading = format!("{}: logins from any address", served.target.iqn());
    assert!(show().starts_with(&format!("{heading}; no authentication\n")), "{}", show());

    admit_with_chap(&served);
    let entry = format!("  {ADMITTED}: all LUNs; CHAP as \"a\"");
    assert_eq!(show(), format!("{heading}\n{entry}\n  Others: deny\n"));

    served.ctl(&format!("access allow {STRANGER}"));
    served.ctl("access others read-only");
    let open = format!("  {STRANGER}: all LUNs; no authentication\n  Others: read-only; no authentication");
    assert_eq!(show(), format!("{heading}\n{entry}\n{open}\n"));
}

/// Forwards PDUs until one needs a large packet. TCP would resend that forever, so nothing passes after it.
fn forward_small_pdus(mut from: TcpStream, mut to: TcpStream) -> io::Result<u64> {
    loop {
        let mut pdu = vec![0; BHS_LEN];
        from.read_exact(&mut pdu)?;
        let data_len = u32::from_be_bytes([0, pdu[5], pdu[6], pdu[7]]) as usize;
        if data_len > MTU {
            return io::copy(&mut from, &mut io::sink());
        }
        pdu.resize(BHS_LEN + data_len.next_multiple_of(4), 0);
        from.read_exact(&mut pdu[BHS_LEN..])?;
        to.write_all(&pdu)?;
    }
}

/// Imitates a network with too small an MTU for the first connection, and returns the address to connect to.
fn narrow_network(target: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        let initiator = listener.accept().unwrap().0;
        let target = TcpStream::connect(target).unwrap();
        let from = target.try_clone().unwrap();
        let to = initiator.try_clone().unwrap();
        thread::spawn(move || forward_small_pdus(from, to));
        forward_small_pdus(initiator, target)
    });
    address
}

#[test]
#[ignore = "system tier"] // The session takes 20 s to give up.
fn network_that_drops_large_packets_is_suspected() {
    let served = serve();
    let portal = served.target.portal();
    let url = served.target.url(0).replace(&portal.to_string(), &narrow_network(portal).to_string());
    served.folder.write("data", [1; 8192]);
    let write = ["write", &url, "--input", &served.folder.name("data"), "--path-timeout", "1"];
    let error = run_with_state(programs!(), &served.folder, &write).expect_failure();
    assert!(error.contains("a write of 8192 bytes got no answer"), "{error}");
    assert!(error.contains("`ping -M do -s 65507 127.0.0.1`") && error.contains("MTU"), "{error}");
}
