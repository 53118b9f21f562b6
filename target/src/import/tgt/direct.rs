//! What `tgt-admin` takes from the device of a `direct-store`.
//!
//! It runs the same programs and looks for the same labels, because hosts know the disk by what `tgt-admin`
//! found, even where it found nothing.

use std::process::{Command, Stdio};

use crate::import::error::ImportError;

/// The block size and parameters that `tgt-admin` gives the LUN of `device`. The optimal lengths are left out.
pub(super) fn parameters(device: &str) -> Result<Vec<(&'static str, String)>, ImportError> {
    let output = |program, options: &[&str]| {
        let output = Command::new(program).args(options).arg(device).stdin(Stdio::null()).output();
        output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let inquiry = output("sg_inq", &[]).map_err(ImportError::NoInquiry)?;
    Ok(parse(&inquiry, &output("sg_readcap", &["-16"]).unwrap_or_default()))
}

fn parse(inquiry: &str, capacity: &str) -> Vec<(&'static str, String)> {
    let mut found = fields(
        inquiry,
        &[
            ("vendor_id", "Vendor identification:"),
            ("product_id", "Product identification:"),
            ("product_rev", "Product revision level:"),
        ],
    );
    if !found.is_empty() {
        found.extend(fields(inquiry, &[("scsi_sn", "Unit serial number:")]));
    }
    let sizes = [
        ("block-size", "Logical block length="),
        ("lbppbe", "Logical blocks per physical block exponent="),
        ("la_lba", "Lowest aligned logical block address="),
    ];
    let number = |text: String| text.chars().take_while(char::is_ascii_digit).collect();
    found.extend(fields(capacity, &sizes).into_iter().map(|(key, text)| (key, number(text))));
    found
}

/// The rest of the line after each label, or nothing unless `output` has all labels.
fn fields(output: &str, labels: &[(&'static str, &str)]) -> Vec<(&'static str, String)> {
    let field =
        |(key, label): &(_, &str)| Some((*key, output.split_once(label)?.1.lines().next()?.trim().into()));
    labels.iter().map(field).collect::<Option<_>>().unwrap_or_default()
}
