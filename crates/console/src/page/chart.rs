//! Renders a time series as SVG. The labels are outside the drawing, because the drawing stretches with the
//! window.

use maud::{Html, html};

use super::model::{Cell, Chart};

/// The row limit of the table below the chart. Each row shows the maximum of its time range.
const ROWS_MAX: usize = 30;

pub(super) fn render(Chart { title, unit, step_ms, points }: &Chart) -> Html {
    let Some(&(first, _)) = points.first() else { return html! {} };
    let Some(&(last, value)) = points.last() else { return html! {} };
    let highest = |points: &[(i64, i64)]| points.iter().map(|&(_, value)| value).max().unwrap_or(0);
    let top = highest(points);

    let x = |time: i64| (time - first) * 1_000 / (last + step_ms - first);
    // The line is interrupted where points are missing.
    let stretches = points.chunk_by(|(earlier, _), (later, _)| later - earlier <= *step_ms).map(|stretch| {
        let steps = stretch.iter().map(|(time, value)| {
            format!("V{:.0}H{}", 100.0 - 96.0 * *value as f64 / top.max(1) as f64, x(time + step_ms))
        });
        format!("M{} 100{}V100", x(stretch[0].0), steps.collect::<String>())
    });

    html! {
        figure {
            figcaption { b { (title) } " " (unit(value)) ", peak " (unit(top)) }
            svg role="img" viewBox="0 0 1000 101" preserveAspectRatio="none" {
                title { (title) }
                desc { "The vertical axis runs from 0 to " (unit(top)) ". A table of the values follows." }
                path d=(stretches.collect::<String>()) {}
            }
            p.axis { (Cell::Time(first)) (Cell::Time(last)) }
            details {
                summary { "Show as a table" }
                table aria-label=(title) {
                    thead { tr { th { "From" } th.n { "Maximum" } } }
                    tbody { @for chunk in points.chunks(points.len().div_ceil(ROWS_MAX)) { tr { td { (Cell::Time(chunk[0].0)) } td.n { (unit(highest(chunk))) } } } }
                }
            }
        }
    }
}
