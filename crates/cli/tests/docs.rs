//! Runs the shell commands in the documentation and checks its links.
//!
//! The `sh` blocks of a page run in order in an empty directory. A block labeled with a file name, such as
//! ```` ```csv birds.csv ````, is written to that directory. Blocks labeled `sh ignore` need other machines or data and are skipped.

use crate::common::TestDir;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

/// Returns the text of the Markdown files at the top level and anywhere under `docs/`, keyed by relative
/// path.
fn pages() -> BTreeMap<PathBuf, String> {
    let root = root();
    let mut pages = BTreeMap::new();
    let mut directories = vec![root.clone()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let name = path.strip_prefix(&root).unwrap().to_owned();
            if path.is_dir() && name.starts_with("docs") {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == "md") {
                pages.insert(name, std::fs::read_to_string(path).unwrap());
            }
        }
    }
    pages
}

/// Returns the label and the contents of each fenced code block.
fn code_blocks(page: &str) -> Vec<(&str, String)> {
    let mut blocks: Vec<(&str, String)> = Vec::new();
    let mut is_inside = false;
    for line in page.lines() {
        match line.strip_prefix("```") {
            Some(label) => {
                is_inside = !is_inside;
                if is_inside {
                    blocks.push((label, String::new()));
                }
            }
            None if is_inside => blocks.last_mut().unwrap().1 += &format!("{line}\n"),
            None => {}
        }
    }
    blocks
}

/// Runs the commands of every page whose path `is_selected`.
fn run_commands(is_selected: impl Fn(&Path) -> bool) {
    let executable = Path::new(env!("CARGO_BIN_EXE_dunlin"));
    let search_path = std::env::join_paths(
        [executable.parent().unwrap().into()]
            .into_iter()
            .chain(std::env::split_paths(&std::env::var_os("PATH").unwrap())),
    );
    let search_path = search_path.unwrap();
    let mut count = 0;
    for (name, page) in pages().iter().filter(|(name, _)| is_selected(name)) {
        let directory = TestDir::new();
        for (label, text) in code_blocks(page) {
            match label.split_once(' ') {
                Some((_, file)) if file.contains('.') => {
                    directory.write(file, text);
                }
                None if label == "sh" => {
                    let mut shell = Command::new("sh");
                    shell.args(["-e", "-c", &text]).env("PATH", &search_path).current_dir(directory.root());
                    let output = shell.output().unwrap();
                    let stderr = String::from_utf8_lossy(&output.stderr);
                    assert!(output.status.success(), "{}: {text}{}: {stderr}", name.display(), output.status);
                    count += 1;
                }
                _ => {}
            }
        }
    }
    assert!(count > 0, "the selected pages contain no commands");
}

// The pages are divided among three tests so that they run in parallel.

#[test]
fn commands_in_guides_succeed() {
    run_commands(|name| name.starts_with("docs/guides"));
}

#[test]
fn commands_in_reference_pages_succeed() {
    run_commands(|name| name.starts_with("docs/reference"));
}

#[test]
fn commands_in_all_other_pages_succeed() {
    run_commands(|name| !name.starts_with("docs/guides") && !name.starts_with("docs/reference"));
}

/// Returns the anchor that GitHub generates for a heading line.
fn anchor(heading: &str) -> String {
    let title = heading.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-");
    title.chars().filter(|letter| letter.is_alphanumeric() || "-_".contains(*letter)).collect()
}

#[test]
fn relative_links_resolve() {
    let mut count = 0;
    for (name, text) in pages() {
        let page = root().join(&name);
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.parent().unwrap().join(file) };
            assert!(target.exists(), "{}: {link}: no such file", name.display());
            if !fragment.is_empty() {
                let text = std::fs::read_to_string(target).unwrap();
                let found = text.lines().any(|line| line.starts_with('#') && anchor(line) == fragment);
                assert!(found, "{}: {link}: no such heading", name.display());
            }
            count += 1;
        }
    }
    assert!(count > 50, "found only {count} links");
}

#[test]
fn readme_links_to_every_page() {
    let pages = pages();
    let readme = &pages[Path::new("README.md")];
    for name in pages.keys().filter(|name| name.starts_with("docs")) {
        assert!(
            readme.contains(&format!("({}", name.display())),
            "README.md has no link to {}",
            name.display()
        );
    }
}
