//! Plots the outages as SVG: for each kind of failover, bars sorted by length and split by step.

use std::fmt::Write as _;

use super::summary::{Failover, Summary, milliseconds, percentiles};
use super::timeline::STEPS;

/// One colour per step, distinguishable on both white and black.
const COLOURS: [&str; STEPS.len()] =
    ["#8f979e", "#a779c9", "#4a90d9", "#dd6a4b", "#d9a032", "#5bb8c4", "#4aa877"];

/// Number of intervals on an axis.
const TICKS: u32 = 5;

const WIDTH: u32 = 960;
const TOP: u32 = 104;
const ROW: u32 = 48;
const PITCH: u32 = 60;
/// Maximum number of failovers drawn per row.
const SHOWN: usize = 24;

/// A column of the plot: its position, its axis range in milliseconds, the steps that it shows, and their
/// sum.
struct Column {
    title: &'static str,
    left: u32,
    width: u32,
    scale: u32,
    /// The first step that it shows.
    first: usize,
    of: fn(&Failover) -> u64,
}

const COLUMNS: [Column; 2] = [
    Column {
        title: "nobody can write, ms",
        left: 130,
        width: 300,
        scale: 2000,
        first: 0,
        of: Failover::total,
    },
    Column {
        title: "the same, once it was noticed, ms",
        left: 550,
        width: 300,
        scale: 750,
        first: 1,
        of: Failover::warm,
    },
];

/// Renders an SVG document that adapts to light and dark colour schemes.
pub(crate) fn draw(summary: &Summary) -> String {
    let kinds = summary.kinds();
    let rows = u32::try_from(kinds.len()).unwrap_or(u32::MAX);
    let bottom = TOP + rows * PITCH;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {}\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <style>text{{fill:#444}}line{{stroke:#8886}}@media(prefers-color-scheme:dark){{text{{fill:#ccc}}}}</style>\n",
        bottom + 44,
    );
    for (number, ((name, what), colour)) in (0_u32..).zip(STEPS.iter().zip(COLOURS)) {
        let (x, y) = (10 + number % 3 * 310, 8 + number / 3 * 20);
        let _ = writeln!(
            svg,
            "<rect x=\"{x}\" y=\"{y}\" width=\"12\" height=\"12\" fill=\"{colour}\"/><text x=\"{}\" y=\"{}\">{name}: {what}</text>",
            x + 18,
            y + 10,
        );
    }
    for column in &COLUMNS {
        let Column { title, left, width, scale, of, .. } = column;
        let _ = writeln!(svg, "<text x=\"{left}\" y=\"{}\">{title}</text>", TOP - 14);
        for tick in 0..=TICKS {
            let x = left + width * tick / TICKS;
            let _ = writeln!(
                svg,
                "<line x1=\"{x}\" x2=\"{x}\" y1=\"{}\" y2=\"{bottom}\"/><text x=\"{x}\" y=\"{}\" text-anchor=\"middle\">{}</text>",
                TOP - 6,
                bottom + 14,
                scale * tick / TICKS,
            );
        }
        for (row, (fault, timers, all)) in (0_u32..).zip(&kinds) {
            let y = TOP + row * PITCH;
            if column.first == 0 {
                let _ = writeln!(
                    svg,
                    "<text x=\"10\" y=\"{}\" font-weight=\"bold\">{}</text><text x=\"10\" y=\"{}\">{}</text>",
                    y + 20,
                    fault.name(),
                    y + 36,
                    timers.name,
                );
            }
            profile(&mut svg, column, y, all);
            let [middle, most] = percentiles(all.iter().map(of)).map(milliseconds);
            let x = left + width + 8;
            let _ = writeln!(
                svg,
                "<text x=\"{x}\" y=\"{}\">p50 {middle}</text><text x=\"{x}\" y=\"{}\">p99 {most}</text>",
                y + 20,
                y + 36,
            );
        }
    }
    let _ = writeln!(
        svg,
        "<text x=\"10\" y=\"{}\" font-size=\"10\">{}</text>\n</svg>",
        bottom + 36,
        summary.caption().replace('&', "&amp;").replace('<', "&lt;")
    );
    svg
}

/// Draws one bar per failover, shortest first. Bars are clipped at the end of the axis.
fn profile(svg: &mut String, column: &Column, top: u32, all: &[Failover]) {
    let scale = u64::from(column.scale) * 1000;
    let mut sorted: Vec<&Failover> = all.iter().collect();
    sorted.sort_by_key(|one| (column.of)(one));
    let shown = sorted.len().min(SHOWN);
    // Sample evenly from the shortest to the longest.
    let sorted = (0..shown).map(|at| sorted[at * (sorted.len() - 1) / (shown - 1).max(1)]);
    let sorted: Vec<&Failover> = sorted.collect();
    #[expect(clippy::cast_precision_loss, reason = "a place in a picture")]
    let place = |from: u32, part: u64, whole: u64, len: u32| {
        f64::from(from) + part as f64 / whole as f64 * f64::from(len)
    };
    for (step, colour) in COLOURS.iter().enumerate().skip(column.first) {
        let x = |one: &Failover, to: usize| {
            let sum: u64 = one.steps[column.first..to].iter().sum();
            place(column.left, sum.min(scale), scale, column.width)
        };
        let y = |row: usize| place(top, row as u64, shown as u64, ROW);
        let mut path = String::new();
        for (row, one) in sorted.iter().enumerate().filter(|(_, one)| one.steps[step] > 0) {
            let (from, top) = (x(one, step), y(row));
            let (width, height) = (x(one, step + 1) - from, y(row + 1) - top);
            let _ = write!(path, "M{from:.1} {top:.1}h{width:.1}v{height:.1}h-{width:.1}z");
        }
        if !path.is_empty() {
            let _ = writeln!(svg, "<path fill=\"{colour}\" d=\"{path}\"/>");
        }
    }
}
