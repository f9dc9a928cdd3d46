//! A value over time as SVG. Its labels stand outside the drawing, which stretches with the window.

use maud::{Markup, html};

use super::model::{Cell, Chart};

/// Of the table under it, each with the highest of its stretch.
const ROWS_MAX: usize = 30;

pub(super) fn render(Chart { title, unit, step_ms, points }: &Chart) -> Markup {
    let (Some(&(first, _)), Some(&(last, value))) = (points.first(), points.last()) else { return html! {} };
    let highest = |points: &[(i64, i64)]| points.iter().map(|point| point.1).max().unwrap_or(0);
    let top = highest(points);
    let x = |time: i64| (time - first) * 1_000 / (last + step_ms - first);
    let stretches = points.chunk_by(|a, b| b.0 - a.0 <= *step_ms).map(|stretch| {
        let steps = stretch.iter().map(|(time, value)| {
            format!("V{:.0}H{}", 100.0 - 96.0 * *value as f64 / top.max(1) as f64, x(time + step_ms))
        });
        format!("M{} 100{}V100", x(stretch[0].0), steps.collect::<String>())
    });
    html! {
        figure {
            figcaption { b { (title) } " " (unit(value)) ", at most " (unit(top)) }
            svg role="img" viewBox="0 0 1000 101" preserveAspectRatio="none" {
                title { (title) }
                desc { "From 0 at the bottom to " (unit(top)) " at the top. The numbers follow as a table." }
                path d=(stretches.collect::<String>()) {}
            }
            p.axis { (Cell::Time(first)) (Cell::Time(last)) }
            details {
                summary { "The numbers" }
                table aria-label=(title) {
                    thead { tr { th { "From" } th.n { "At most" } } }
                    tbody { @for some in points.chunks(points.len().div_ceil(ROWS_MAX)) { tr { td { (Cell::Time(some[0].0)) } td.n { (unit(highest(some))) } } } }
                }
            }
        }
    }
}
