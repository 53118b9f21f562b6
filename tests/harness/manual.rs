//! Checks the manual, in the repository or in a package.

use std::path::{Path, PathBuf};

/// The Markdown files in a directory.
fn pages(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = std::fs::read_dir(directory).unwrap();
    entries.map(|entry| entry.unwrap().path()).filter(|path| path.extension().is_some_and(|end| end == "md"))
}

/// The Markdown files in a directory and all its subdirectories.
pub fn pages_below(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let nested = entries.filter(|path| path.is_dir()).flat_map(|path| pages_below(&path));
    pages(directory).chain(nested).collect()
}

/// Whether a heading of the page has this anchor, by GitHub's rules.
fn has_anchor(page: &Path, anchor: &str) -> bool {
    let text = std::fs::read_to_string(page).unwrap();
    text.lines().filter(|line| line.starts_with('#')).any(|line| {
        let heading = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        heading.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).eq(anchor.chars())
    })
}

/// Checks the relative links and anchors of the pages in `root` and below `root/docs`.
pub fn assert_links_resolve(root: &Path) {
    let mut broken = Vec::new();
    for page in pages(root).chain(pages_below(&root.join("docs"))) {
        // The Debian package has symbolic links to its pages.
        let page = page.canonicalize().unwrap();
        let text = std::fs::read_to_string(&page).unwrap();
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            if !target.exists() || !(anchor.is_empty() || has_anchor(&target, anchor)) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}
