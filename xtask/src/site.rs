//! `cargo xtask site`: builds the documentation as a website with mdBook, and checks its links.
//!
//! The section "Documentation" of the README is the table of contents. Pages that it does not
//! name are added at the end, so no page can be missing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::{cargo, is_installed, output, root, shown, target};
use crate::files::{self, Scratch};
use crate::manual;

// The preprocessors of mdBook would read templates in examples as their own, and break links to
// files named README.md.
const BOOK: &str = r#"
[book]
title = "conduct"
language = "en"

[build]
use-default-preprocessors = false
create-missing = false

[output.html]
additional-css = ["tables.css"]
no-section-label = true
smart-punctuation = false
fold = { enable = true, level = 0 }
print = { enable = false }
"#;

/// The part of the table of contents that gets the help of the programs.
const REFERENCE: &str = "Reference";

pub(crate) fn run(words: &[String]) -> Result<(), String> {
    if !is_installed("mdbook") {
        return Err("the website needs mdbook: cargo install --locked mdbook".to_owned());
    }
    let programs = match words {
        [] if shown(cargo(&["build", "--workspace", "--bins"]))?.ok => target().join("debug"),
        [] => return Err("could not build the programs".to_owned()),
        [option, folder] if option == "--programs" => PathBuf::from(folder),
        _ => return Err("usage: cargo xtask site [--programs DIR]".to_owned()),
    };
    let mut sources = Sources::read(root())?;
    for program in manual::PROGRAMS {
        let text = manual::pages(&programs, program)?.iter().map(manual::Page::markdown).collect();
        sources.pages.insert(help_page(program), text);
    }
    let scratch = Scratch::inside(&target())?;
    let src = scratch.0.join("src");
    files::write(&scratch.0.join("book.toml"), BOOK)?;
    files::write(&scratch.0.join("tables.css"), "table { width: 100%; margin: 1em 0 }\n")?;
    files::write(&src.join("SUMMARY.md"), &summary(&sources.pages))?;
    for (path, text) in &sources.pages {
        files::write(&src.join(path), text)?;
    }
    for path in &sources.attachments {
        files::copy(&root().join(path), &src.join(path))?;
    }
    let site = std::path::absolute(target().join("site")).map_err(files::failed("find", &src))?;
    output(Command::new("mdbook").arg("build").arg(&scratch.0).arg("--dest-dir").arg(&site))?;

    let mut built = BTreeMap::new();
    for path in files::below(&site)? {
        // The page for unknown addresses has links from the root of the server.
        let is_page = path.ends_with(".html") && path != "404.html";
        let links =
            if is_page { html_links(&files::read(&site.join(&path))?) } else { Links::default() };
        built.insert(path, links);
    }
    let count = check(&built)?;
    let start = site.join("index.html");
    println!("{} pages, {count} links checked: {}", sources.pages.len(), start.display());
    Ok(())
}

fn help_page(program: &str) -> String {
    format!("docs/reference/help/{program}.md")
}

/// All Markdown in `docs`, the README, and the files that they link to. Paths begin at the root of
/// the repository.
struct Sources {
    pages: BTreeMap<String, String>,
    attachments: BTreeSet<String>,
}

impl Sources {
    /// Fails if a link is broken.
    fn read(root: &Path) -> Result<Sources, String> {
        let docs = files::below(&root.join("docs"))?.into_iter().map(|it| format!("docs/{it}"));
        let mut waiting: Vec<String> = docs.filter(|path| path.ends_with(".md")).collect();
        waiting.push("README.md".to_owned());
        let mut sources = Sources { pages: BTreeMap::new(), attachments: BTreeSet::new() };
        let mut found = BTreeMap::new();
        while let Some(path) = waiting.pop() {
            if found.contains_key(&path) || !root.join(&path).is_file() {
                continue;
            }
            let mut links = Links::default();
            if path.ends_with(".md") {
                let mut text = files::read(&root.join(&path))?;
                // A website cannot show a folder of source code.
                for link in markdown_links(&text).targets {
                    if resolve(&path, &link).is_some_and(|(to, _)| root.join(to).is_dir()) {
                        text = without_link(&text, &link);
                    }
                }
                links = markdown_links(&text);
                waiting.extend(links.targets.iter().filter_map(|it| Some(resolve(&path, it)?.0)));
                sources.pages.insert(path.clone(), text);
            } else {
                sources.attachments.insert(path.clone());
            }
            found.insert(path, links);
        }
        check(&found)?;
        Ok(sources)
    }
}

/// The table of contents in the format of mdBook.
fn summary(pages: &BTreeMap<String, String>) -> String {
    let readme = pages.get("README.md").map_or("", String::as_str);
    let contents = readme.split_once("\n## Documentation\n").map_or("", |(_, rest)| rest);
    let contents = contents.split("\n## ").next().unwrap_or_default();
    let mut left: BTreeSet<&str> = pages.keys().map(String::as_str).collect();
    left.remove("README.md");
    let entry = |path: &str| {
        let title = pages[path].lines().find_map(|line| line.strip_prefix("# "));
        format!("- [{}]({path})\n", title.unwrap_or(path))
    };
    let mut text = "[Overview](README.md)\n".to_owned();
    for (title, list) in contents.split("\n- **").filter_map(|part| part.split_once(":**")) {
        text += &format!("\n# {title}\n\n");
        let help = manual::PROGRAMS.iter().filter(|_| title == REFERENCE).map(|it| help_page(it));
        for path in help.chain(markdown_links(list).targets) {
            if !left.remove(path.as_str()) {
                continue;
            }
            text += &entry(&path);
            // The README of a folder has the other pages of that folder below it.
            let folder = path.strip_suffix("README.md");
            for inner in
                left.extract_if(.., |it| folder.is_some_and(|folder| it.starts_with(folder)))
            {
                text += &format!("  {}", entry(inner));
            }
        }
    }
    if !left.is_empty() {
        text += "\n# More\n\n";
        text.extend(left.into_iter().map(entry));
    }
    text
}

/// The links of a file, and the places in it that links can lead to.
#[derive(Default)]
struct Links {
    targets: Vec<String>,
    anchors: BTreeSet<String>,
}

fn markdown_links(text: &str) -> Links {
    let (mut links, mut is_code) = (Links::default(), false);
    for line in text.lines() {
        is_code ^= line.trim_start().starts_with("```");
        if is_code {
            continue;
        }
        if let Some(heading) = line.strip_prefix('#') {
            let heading = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
            let anchor =
                heading.replace(|it: char| !it.is_alphanumeric() && !"-_".contains(it), "");
            // A repeated heading gets a number.
            let numbered = (1..).map(|number| format!("{anchor}-{number}"));
            let mut names = std::iter::once(anchor.clone()).chain(numbered);
            let free = names.find(|name| !links.anchors.contains(name));
            links.anchors.extend(free);
        }
        let prose: String = line.split('`').step_by(2).collect();
        links.targets.extend(between(&prose, "](", ')'));
    }
    links
}

/// Keeps only the words of the first link to `target`.
fn without_link(text: &str, target: &str) -> String {
    let parts = text.split_once(&format!("]({target})"));
    let parts = parts.and_then(|(before, after)| Some((before.rsplit_once('[')?, after)));
    parts
        .map_or_else(|| text.to_owned(), |((before, words), after)| [before, words, after].concat())
}

fn html_links(text: &str) -> Links {
    // Quotes in examples are not escaped, so only tags are searched.
    let tags: Vec<String> = between(text, "<", '>').collect();
    let values = |start| tags.iter().flat_map(move |tag| between(tag, start, '"'));
    Links {
        targets: values(" href=\"").chain(values(" src=\"")).collect(),
        anchors: values(" id=\"").collect(),
    }
}

fn between(text: &str, start: &str, end: char) -> impl Iterator<Item = String> {
    text.split(start).skip(1).filter_map(move |rest| Some(rest.split_once(end)?.0.to_owned()))
}

/// The file and the anchor of a link on the page `from`. `None` for links to other sites.
fn resolve<'a>(from: &str, link: &'a str) -> Option<(String, &'a str)> {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    if path.contains(':') {
        return None;
    }
    let mut parts: Vec<&str> = from.split('/').collect();
    if !path.is_empty() {
        parts.pop();
        for part in path.split('/').filter(|part| *part != ".") {
            if part != ".." || parts.pop().is_none() {
                parts.push(part);
            }
        }
    }
    Some((parts.join("/"), anchor))
}

/// Returns the number of links between these files, if none is broken.
fn check(files: &BTreeMap<String, Links>) -> Result<usize, String> {
    let (mut count, mut broken) = (0, Vec::new());
    for (from, links) in files {
        for link in &links.targets {
            let Some((path, anchor)) = resolve(from, link) else { continue };
            count += 1;
            match files.get(&path) {
                None => broken.push(format!("{from} links to {link}, which is not a file")),
                Some(file) if !anchor.is_empty() && !file.anchors.contains(anchor) => {
                    broken.push(format!("{from} links to {link}, which is not a heading"));
                }
                Some(_) => {}
            }
        }
    }
    if broken.is_empty() { Ok(count) } else { Err(broken.join("\n")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_link_of_the_documentation_is_broken() {
        let sources = Sources::read(root()).unwrap_or_else(|broken| panic!("{broken}"));
        assert!(summary(&sources.pages).contains(&format!("\n# {REFERENCE}\n")));
    }

    #[test]
    fn links_to_missing_files_and_headings_are_found() {
        let page = "# A `b`!\n[1](#a-b) [2](../b.md#c) [3](c.md) [4](https://x) `[5](d)`\n```\n[6](e)\n```";
        let files = [("docs/a.md", page), ("b.md", "# B")];
        let files = files.map(|(path, text)| (path.to_owned(), markdown_links(text)));
        assert_eq!(
            check(&files.into()).unwrap_err(),
            "docs/a.md links to ../b.md#c, which is not a heading\n\
             docs/a.md links to c.md, which is not a file"
        );
    }

    #[test]
    fn a_page_that_the_readme_does_not_name_is_in_the_contents_too() {
        let readme = "# R\n## Documentation\n\n- **Start:** [a](a.md)\n";
        let pages = [("README.md", readme), ("a.md", "# A"), ("new.md", "# New")];
        let pages = pages.map(|(path, text)| (path.to_owned(), text.to_owned()));
        assert_eq!(
            summary(&pages.into()),
            "[Overview](README.md)\n\n# Start\n\n- [A](a.md)\n\n# More\n\n- [New](new.md)\n"
        );
    }
}
