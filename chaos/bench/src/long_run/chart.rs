//! Draws the curves as an SVG, with one panel for each resource.

use std::time::Duration;

use super::faults::SPARED;
use super::resources::{Curves, Resource, Role, Sample};

/// The size of a panel's plot in pixels.
const WIDTH: u64 = 210;
const HEIGHT: u64 = 100;
/// The most points of one curve, which keeps the file small. A point is the highest of its samples.
const POINTS: usize = 120;

pub fn draw(curves: &Curves, length: Duration) -> String {
    let panels = Resource::ALL.map(|resource| panel(curves, resource, length));
    let mut lines = vec![
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 810 320' font-family='sans-serif' font-size='12'>".to_owned(),
        "<rect width='810' height='320' fill='white'/>".to_owned(),
    ];
    for (index, cell) in panels.into_iter().chain([legend(curves)]).enumerate() {
        let x = 45 + 265 * (index % 3);
        let y = 30 + 160 * (index / 3);
        lines.push(format!("<g transform='translate({x} {y})'>\n{cell}\n</g>"));
    }
    lines.join("\n") + "\n</svg>\n"
}

fn panel(curves: &Curves, resource: Resource, length: Duration) -> String {
    let value = |sample: &Sample| sample.value(resource);
    let top = curves.values().flatten().map(value).fold(1, u64::max);
    let seconds = length.as_secs().max(1);
    let minutes = seconds / 60;
    let title = resource.title();
    let mut lines = vec![
        format!("<text y='-10' font-weight='bold'>{title}</text>"),
        format!("<path d='M0 0V{HEIGHT}H{WIDTH}' fill='none' stroke='gray'/>"),
        format!("<text x='-4' y='8' text-anchor='end'>{top}</text>"),
        format!("<text x='-4' y='{HEIGHT}' text-anchor='end'>0</text>"),
        format!(
            "<text x='{WIDTH}' y='{HEIGHT}' dy='15' text-anchor='end'>{minutes} minutes</text>"
        ),
    ];
    let point = |samples: &[Sample]| {
        let x = WIDTH * samples[0].at.as_secs() / seconds;
        let y = HEIGHT - HEIGHT * samples.iter().map(value).fold(0, u64::max) / top;
        format!("{x},{y}")
    };
    for (&(role, machine), samples) in curves {
        let chunks = samples.chunks(samples.len().div_ceil(POINTS));
        let points = chunks.map(point).collect::<Vec<_>>().join(" ");
        let stroke = stroke(role, machine);
        lines.push(format!(
            "<polyline points='{points}' fill='none' {stroke}/>"
        ));
    }
    lines.join("\n")
}

fn legend(curves: &Curves) -> String {
    let mut lines = Vec::new();
    for (index, &(role, machine)) in curves.keys().enumerate() {
        let y = 18 * index;
        let stroke = stroke(role, machine);
        let note = if machine == SPARED {
            ", with the API server"
        } else {
            ""
        };
        lines.push(format!("<path d='M0 {y}h20' {stroke}/>"));
        lines.push(format!(
            "<text x='26' y='{y}' dy='4'>{role:?} {machine}{note}</text>"
        ));
    }
    lines.join("\n")
}

fn stroke(role: Role, machine: usize) -> String {
    let colour = match role {
        Role::Member | Role::Adapter => "#0969da",
        Role::Node => "#bc4c00",
    };
    if machine == SPARED {
        format!("stroke='{colour}' stroke-width='1.5'")
    } else {
        format!("stroke='{colour}' opacity='0.3'")
    }
}
