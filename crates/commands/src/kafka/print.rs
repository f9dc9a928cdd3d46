//! Prints lines and tables on stdout. As in Java, write errors are ignored, so that a closed stdout does not
//! interrupt a change halfway.

/// Prints a line. Takes the same arguments as `format!`.
macro_rules! out {
    ($($part:tt)*) => { $crate::kafka::print::write(&(format!($($part)*) + "\n")) };
}

/// Builds a table row from values that implement `Display`.
macro_rules! cells {
    ($($cell:expr),* $(,)?) => { vec![$($cell.to_string()),*] };
}
pub(super) use {cells, out};

/// The width that a column is padded to.
#[derive(Clone, Copy)]
pub(super) enum Width {
    /// Pads to this width. A longer cell shifts the rest of its line.
    Fixed(usize),
    /// Pads to the longest cell, but at least to this width. The heading is not considered.
    Fit(usize),
    /// The column is omitted.
    Hidden,
}

impl Width {
    pub(super) fn when(self, is_shown: bool) -> Self {
        if is_shown { self } else { Self::Hidden }
    }
}

pub(super) fn write(text: &str) {
    let _ = crate::support::terminal::print_stdout(text);
}

/// Formats headings and rows with a space between cells and no trailing newline.
pub(super) fn table(columns: &[(&str, Width)], rows: &[Vec<String>]) -> String {
    joined(padded(columns, rows).iter().map(|cells| cells.join(" ")), "\n")
}

/// Formats a table with a tab after each cell. `headings` is a space-separated list.
pub(super) fn tabbed(headings: &str, rows: &[Vec<String>]) -> String {
    let columns: Vec<_> = headings.split(' ').map(|heading| (heading, Width::Fit(heading.len()))).collect();
    joined(padded(&columns, rows).iter().map(|cells| cells.join("\t") + "\t"), "\n")
}

pub(super) fn joined(items: impl IntoIterator<Item: ToString>, separator: &str) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(separator)
}

pub(super) fn display_or(value: Option<impl ToString>, absent: &str) -> String {
    value.map_or_else(|| absent.to_owned(), |value| value.to_string())
}

pub(super) fn capitalized(word: &str) -> String {
    word.chars().take(1).flat_map(char::to_uppercase).chain(word.chars().skip(1)).collect()
}

fn padded(columns: &[(&str, Width)], rows: &[Vec<String>]) -> Vec<Vec<String>> {
    let length = |cell: &str| cell.encode_utf16().count();
    let mut lines = vec![Vec::new(); rows.len() + 1];
    for (index, (heading, width)) in columns.iter().enumerate() {
        let cells = rows.iter().map(|row| row.get(index).map_or("", String::as_str));
        let width = match *width {
            Width::Fixed(width) => width,
            Width::Fit(minimum) => cells.clone().map(length).fold(minimum, usize::max),
            Width::Hidden => continue,
        };
        for (line, cell) in lines.iter_mut().zip([*heading].into_iter().chain(cells)) {
            line.push(cell.to_owned() + &" ".repeat(width.saturating_sub(length(cell))));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_fit_overflow_or_hide() {
        let rows = [cells!["äbc", 1, 234]];
        assert_eq!(
            table(&[("A", Width::Fit(2)), ("B", Width::Hidden), ("C", Width::Fixed(2))], &rows),
            "A   C \näbc 234"
        );
        assert_eq!(tabbed("A Bb", &rows), "A  \tBb\t\näbc\t1 \t");
    }
}
