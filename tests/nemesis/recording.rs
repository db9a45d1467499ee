//! Implements `--record FILE`, which records a terminal session as an animated SVG. The session
//! shows a node losing power under load.

use std::fs;
use std::path::Path;
use std::time::Duration;

use conduct_tests::holds;

use crate::clients::now;
use crate::faults::switch_off;
use crate::network::{CORES, ip};
use crate::site::{CONVERGENCE_TIMEOUT, REPLICAS, Site, node_of, pause, wait};

const SECOND: Duration = Duration::from_secs(1);
/// How long to record before the fault and after the lost replica is replaced.
const PADDING_DURATION: Duration = Duration::from_secs(3);
/// How long the last frame is shown before the animation loops.
const LAST_FRAME_DURATION: Duration = Duration::from_secs(8);
const SVG_BYTES_MAX: usize = 20_000;

const PLAIN: &str = "#c9d1d9";
const GREEN: &str = "#7ee787";
const YELLOW: &str = "#e3b341";
const RED: &str = "#ff7b72";

/// A line of terminal output: the time at which it appears, its color and its text.
type Line = (Duration, &'static str, String);

pub(crate) fn record(site: &mut Site, file: &Path) {
    let view = site.wait_for_view();
    let lost = view.web.iter().map(node_of).find(|node| *node != node_of(&view.db[0])).unwrap();
    let other = (lost + 1) % CORES;
    let show_instances = |site: &mut Site, lines: &mut Vec<Line>| {
        lines.push((now(), GREEN, "$ conduct ps".to_owned()));
        let table = site.conduct(other, "ps");
        let at = now();
        lines.extend(table.lines().map(|row| (at, PLAIN, row.to_owned())));
    };

    let started_at = now();
    let mut lines = Vec::new();
    show_instances(site, &mut lines);
    let first = now();
    lines.push((first, YELLOW, format!("# Requests to web, through all nodes but {}", ip(lost))));
    pause(PADDING_DURATION);

    lines.push((now(), RED, format!("# {} loses power", ip(lost))));
    switch_off(site, lost);
    wait(CONVERGENCE_TIMEOUT, "the replica is replaced", || {
        let web = site.view(other)?.web;
        let is_replaced = web.iter().all(|instance| instance.is_ready && node_of(instance) != lost);
        holds(is_replaced && web.len() == REPLICAS, web)
    });
    lines.push((now(), YELLOW, format!("# web has {REPLICAS} ready replicas again")));
    pause(PADDING_DURATION);
    let last = now();
    show_instances(site, &mut lines);

    // Requests are bucketed by send time, so wait for slow ones to make sure that they are counted.
    wait(CONVERGENCE_TIMEOUT, "all requests have finished", || site.clients.stop());
    let history = site.clients.history();
    for second in 1..=(last - first).as_secs() as u32 {
        let during = first + SECOND * (second - 1)..first + SECOND * second;
        let calls =
            history.pages.iter().filter(|call| call.node != lost && during.contains(&call.sent_at));
        let (successes, failed): (Vec<_>, Vec<_>) = calls.partition(|call| call.outcome.is_ok());
        let slowest = successes
            .iter()
            .map(|call| (call.finished_at - call.sent_at).as_millis())
            .max()
            .unwrap_or(0);
        let succeeded = successes.len();
        let failed = failed.len();
        let text = format!(
            "{second:3} s  {succeeded:3} succeeded  {failed:2} failed  slowest {slowest} ms"
        );
        lines.push((during.end, if failed == 0 { PLAIN } else { RED }, text));
    }

    lines.sort_by_key(|line| line.0);
    lines.iter().for_each(|line| println!("{}", line.2));
    let svg = render_svg(&lines, started_at);
    assert!(svg.len() < SVG_BYTES_MAX, "the SVG has {} bytes", svg.len());
    fs::write(file, svg).unwrap();
}

/// Renders the lines as an animated SVG. Lines are visible by default, so viewers without animation
/// support show the last frame.
fn render_svg(lines: &[Line], started_at: Duration) -> String {
    let seconds = (lines.last().unwrap().0 - started_at + LAST_FRAME_DURATION).as_secs_f64();
    let columns = lines.iter().map(|line| line.2.chars().count()).max().unwrap();
    let width = columns * 8 + 32;
    let height = lines.len() * 18 + 28;

    let mut styles = String::new();
    let mut texts = String::new();
    for (row, (at, color, text)) in lines.iter().enumerate() {
        let percent = (*at - started_at).as_secs_f64() / seconds * 100.0;
        let text = text.replace('&', "&amp;").replace('<', "&lt;");
        styles += &format!(
            "#l{row}{{animation-name:l{row}}}\
            @keyframes l{row}{{0%{{opacity:0}}{percent:.1}%,100%{{opacity:1}}}}\n"
        );
        let y = 28 + row * 18;
        texts += &format!("<text id='l{row}' x='16' y='{y}' fill='{color}'>{text}</text>\n");
    }

    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{width}' height='{height}' \
        viewBox='0 0 {width} {height}' xml:space='preserve' role='img'>\n\
        <title>A node loses power under load</title>\n<style>\n\
        text{{font:13px ui-monospace,Menlo,Consolas,monospace;white-space:pre;\
        animation:{seconds:.1}s step-end infinite}}\n{styles}\
        @media (prefers-reduced-motion:reduce){{text{{animation:none!important}}}}\n</style>\n\
        <rect width='100%' height='100%' rx='6' fill='#0d1117'/>\n{texts}</svg>\n"
    )
}
