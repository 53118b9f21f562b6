//! `embedded [IMAGE]` serves an image, or 64 MiB of memory, from inside this process. It prints the URL and
//! stops at Enter.
#![allow(clippy::print_stdout, reason = "an example prints its results")]

use lunkeep_target::EmbeddedTarget;

fn main() -> std::io::Result<()> {
    let target = match std::env::args_os().nth(1) {
        Some(path) => EmbeddedTarget::image(path)?,
        None => EmbeddedTarget::memory(64 << 20)?,
    };
    println!("{}", target.url());
    std::io::stdin().read_line(&mut String::new())?;
    Ok(())
}
