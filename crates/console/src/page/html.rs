//! Renders a page as HTML. All text goes through `maud`, which escapes it, and everything works without
//! JavaScript.

use std::borrow::Cow;
use std::time::Duration;

use klamm_http::Signer;
use maud::{DOCTYPE, Html, Output, ToHtml, html};
use similar::{ChangeTag, TextDiff};

use super::assets::ASSETS;
use super::chart;
use super::form::{Field, FieldKind, Form, PREVIEW_ID, Purpose};
use super::input::Input;
use super::link::{Base, Link};
use super::model::{Block, Cell, Label, Page, Table, Tone};
use crate::display::{format_bytes, format_duration, format_number, pluralize};

/// The path and name of each section, and the key that opens it after `g`.
const SECTIONS: [(&str, &str, &str); 9] = [
    ("", "Overview", "o"),
    ("topics", "Topics", "t"),
    ("groups", "Groups", "g"),
    ("brokers", "Brokers", "b"),
    ("clients", "Clients", "l"),
    ("schemas", "Schemas", "s"),
    ("connectors", "Connectors", "c"),
    ("acls", "ACLs", "a"),
    ("users", "Users", "u"),
];

const NOTABLE_AGE_MS: i64 = 5_000;

/// The request context that is needed to render a page and its header.
pub(crate) struct Frame<'a> {
    pub(crate) base: &'a Base,
    pub(crate) path: &'a [&'a str],
    pub(crate) cluster: Option<&'a str>,
    /// The logged-in user, who is offered a logout button.
    pub(crate) user: Option<&'a str>,
    pub(crate) token: &'a str,
    pub(crate) input: &'a Input,
}

pub(crate) fn render(page: &Page, frame: &Frame<'_>) -> String {
    let [style, script, icon] = ASSETS.each_ref().map(|asset| frame.base.parse_link(&asset.path));
    let here = frame.base.link(frame.path.iter().copied());

    let document = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (page.title) @if let Some(cluster) = frame.cluster { " · " (cluster) " · Klamm" } }
                link rel="stylesheet" href=(style);
                link rel="icon" href=(icon);
                script src=(script) {}
            }
            body {
                a.skip href="#main" { "Skip to content" }
                (header(frame))
                main #main tabindex="-1" data-live[page.is_live] {
                    @if page.is_live || frame.cluster.is_some() { (age(page)) }
                    @if !page.breadcrumbs.is_empty() {
                        nav.trail aria-label="Breadcrumb" { @for step in &page.breadcrumbs { (step) " / " } }
                    }
                    h1 { (visible(&page.title)) }
                    @if !page.tabs.is_empty() {
                        nav.tabs aria-label="Related pages" {
                            @for (name, link) in &page.tabs { a href=(link) aria-current=[(*link == here).then_some("page")] { (name) } }
                        }
                    }
                    (problem(page))
                    @for (index, content) in page.blocks.iter().enumerate() { (block(content, index, page, frame)) }
                }
            }
        }
    };
    document.into_string()
}

fn age(page: &Page) -> Html {
    let age_ms = jiff::Timestamp::now().as_millisecond() - page.time();
    html! {
        small.age {
            "Data as of " (Cell::Time(page.time()))
            @if age_ms >= NOTABLE_AGE_MS { " " b { "(" (Cell::Duration(age_ms)) " old)" } }
        }
    }
}

fn header(frame: &Frame<'_>) -> Html {
    let section = match frame.path.get(2..).unwrap_or_default() {
        ["configs", "topic", ..] | ["new-topic"] => "topics",
        ["configs", "group", ..] => "groups",
        ["configs", ..] => "brokers",
        ["new-schema"] => "schemas",
        rest => rest.first().unwrap_or(&""),
    };

    html! {
        header {
            a.home href=(frame.base.link([])) { img src=(frame.base.parse_link(&ASSETS[2].path)) alt=""; "Klamm" }
            @if let Some(cluster) = frame.cluster {
                span.cluster { (cluster) }
                nav aria-label="Cluster" {
                    @for (path, name, key) in SECTIONS {
                        a href=(frame.base.link(["c", cluster, path].into_iter().filter(|segment| !segment.is_empty())))
                            data-key=(key) aria-current=[(path == section).then_some("true")] { (name) }
                    }
                }
                @if let Some(user) = frame.user {
                    form method="post" action=(frame.base.link(["c", cluster, "logout"])) {
                        input type="hidden" name="token" value=(frame.token);
                        button.quiet { "Log out " (visible(user)) }
                    }
                }
            }
        }
    }
}

fn problem(page: &Page) -> Html {
    let Some((parameter, text)) = &page.problem else { return html! {} };
    let mut fields = page
        .blocks
        .iter()
        .flat_map(|block| if let Block::Form(form) = block { &form.fields[..] } else { &[] });
    let name = fields.find(|field| Some(field.name) == *parameter).map(|field| field.label).or(*parameter);
    html! { p.note.bad role="alert" { @if let Some(name) = name { b { (name) } ": " } (visible(text)) } }
}

fn block(block: &Block, index: usize, page: &Page, frame: &Frame<'_>) -> Html {
    match block {
        Block::Heading(text) => html! { h2 { (text) } },
        Block::Text(text) => html! { p { (text) } },
        Block::Note(tone, text) => html! { p.note.(tone) { (text) } },
        Block::Actions(links) => {
            html! { p.actions { @for (name, link) in links { a href=(link) { (name) } } } }
        }
        Block::Follow { next, skipped, search } => html! {
            p.actions data-follow data-skipped=(skipped) {
                a href=(next) { "Show newer messages" }
                span { @if *skipped > 0 { (pluralize(*skipped, "older record")) " skipped" } }
                @if let Some(search) = search { a href=(search) { "Search the skipped records" } }
            }
        },
        Block::Facts(facts) => {
            html! { dl { @for (name, value) in facts { div { dt { (name) } dd { (value) } } } } }
        }
        Block::Table(content) if content.rows.is_empty() => html! {},
        Block::Table(content) => table(content),
        Block::Form(content) => form(content, index, page, frame),
        Block::Confirmation { button, shown } => {
            html! { p { button.danger form=(PREVIEW_ID) name="shown" value=(shown) { (visible(button)) } } }
        }
        // Browsers drop a line break at the start of `pre` or `textarea`, so add one.
        // They also change the line breaks in an attribute, so the exact text is a JSON string.
        Block::Listing { name, shown, exact } => html! {
            pre data-name=(name) data-copy=[exact.as_deref().map(|text| serde_json::Value::from(text).to_string())] { "\n" (visible(shown)) }
        },
        Block::Diff(old, new) => difference(&format!("{old}\n"), &format!("{new}\n")),
        Block::Chart(content) => chart::render(content),
    }
}

fn difference(old: &str, new: &str) -> Html {
    let lines = TextDiff::configure().timeout(Duration::from_millis(100)).diff_lines(old, new);
    html! {
        pre {
            @for line in lines.iter_all_changes() {
                @match line.tag() {
                    ChangeTag::Delete => del { "- " (visible(line.value())) },
                    ChangeTag::Insert => ins { "+ " (visible(line.value())) },
                    ChangeTag::Equal => { "  " (visible(line.value())) },
                }
            }
        }
    }
}

fn table(Table { name, columns, rows, sort_links, pagination }: &Table) -> Html {
    let classes: Vec<_> = (0..columns.len())
        .map(|index| rows.iter().any(|row| is_number(&row[index])).then_some("n"))
        .collect();

    html! {
        table.rows aria-label=(name) {
            thead { tr {
                @for (column, class) in columns.iter().zip(&classes) {
                    @if let Some((_, link, order)) = sort_links.iter().find(|(key, _, _)| *key == column.key()) {
                        th.sorts.n[class.is_some()] aria-sort=[order] { a href=(link) { (column) } }
                    } @else {
                        th class=[class] { (column) }
                    }
                }
            } }
            tbody { @for row in rows { tr {
                @for ((cell, column), class) in row.iter().zip(columns).zip(&classes) { td class=[class] data-of=(column) { (cell) } }
            } } }
        }
        @if let Some((before, count, links)) = pagination {
            p.actions {
                span { (Cell::from(before + 1)) " to " (Cell::from(before + rows.len())) " of " (Cell::from(*count)) }
                @for (link, name) in links.iter().zip(["Previous", "Next"]) { @if let Some(link) = link { a href=(link) { (name) } } }
            }
        }
    }
}

fn is_number(cell: &Cell) -> bool {
    match cell {
        Cell::Link(text, _) => is_number(text),
        _ => {
            matches!(
                cell,
                Cell::Number(_)
                    | Cell::Count(_)
                    | Cell::Bytes(_)
                    | Cell::Duration(_)
                    | Cell::Rate(_)
                    | Cell::Percent(_)
            )
        }
    }
}

fn form(form: &Form, index: usize, page: &Page, frame: &Frame<'_>) -> Html {
    let is_query = form.purpose == Purpose::Query;
    html! {
        form method=(if is_query { "get" } else { "post" }) action=(form.action) id=[(form.purpose == Purpose::Preview).then_some(PREVIEW_ID)] {
            @if !is_query {
                input type="hidden" name="token" value=(frame.token);
                input type="hidden" name="once" value=(Signer::random_token());
            }
            @for form_field in &form.fields {
                @let error = page.problem.as_ref().filter(|(name, _)| *name == Some(form_field.name));
                (field(form_field, &format!("{}-{index}", form_field.name), error.map(|(_, message)| message.as_str()), frame.input))
            }
            button.danger[form.purpose == Purpose::Destroy] { (visible(&form.button)) }
        }
    }
}

fn field(field: &Field, id: &str, error: Option<&str>, input: &Input) -> Html {
    let Field { name, label, kind, hint, value } = field;
    let invalid = error.map(|_| "true");
    let typed = input.raw(name).unwrap_or(value);
    let about = (error.is_some() || !hint.is_empty()).then(|| format!("{id}-about"));

    let control = match kind {
        FieldKind::Hidden => return html! { input type="hidden" name=(name) value=(value); },
        FieldKind::Checkbox => {
            return html! { label.check { input type="checkbox" name=(name) checked[input.is_set(name)]; (label) } };
        }
        FieldKind::Text => html! {
            input id=(id) name=(name) value=(typed) aria-invalid=[invalid] aria-describedby=[&about] autofocus[invalid.is_some()]
                autocomplete=(if *name == "username" { "username" } else { "off" }) autocapitalize="off" spellcheck="false";
        },
        FieldKind::Password(autocomplete) => html! {
            input type="password" id=(id) name=(name) aria-invalid=[invalid] aria-describedby=[&about]
                autofocus[invalid.is_some()] autocomplete=(autocomplete);
        },
        FieldKind::TextArea => html! {
            textarea id=(id) name=(name) aria-invalid=[invalid] aria-describedby=[&about] autofocus[invalid.is_some()]
                rows=(typed.lines().count().clamp(3, 24)) spellcheck="false" { "\n" (typed) }
        },
        FieldKind::Select(options) => html! {
            select id=(id) name=(name) aria-invalid=[invalid] aria-describedby=[&about] {
                @for text in options { option value=(text) selected[text == typed] { @if text.is_empty() { "any" } @else { (text) } } }
            }
        },
    };

    html! {
        div.field {
            label for=(id) { (label) }
            (control)
            @if let Some(about) = about { small id=(about) { (error.unwrap_or(hint)) } }
        }
    }
}

/// Replaces control characters and bidirectional overrides with visible symbols.
fn visible(text: &str) -> Cow<'_, str> {
    let symbol = |character| match character {
        '\n' | '\t' => None,
        '\0'..' ' => char::from_u32(0x2400 + character as u32),
        '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => Some(char::REPLACEMENT_CHARACTER),
        _ => None,
    };
    match text.chars().any(|character| symbol(character).is_some()) {
        true => text.chars().map(|character| symbol(character).unwrap_or(character)).collect(),
        false => text.into(),
    }
}

impl ToHtml for Cell {
    fn append_html_to(&self, out: &mut Output) {
        match self {
            Self::Unknown => "–".append_html_to(out),
            Self::Text(text) => visible(text).append_html_to(out),
            Self::Code(text) => html! { code { (visible(text)) } }.append_html_to(out),
            Self::Number(number) => number.append_html_to(out),
            Self::Count(count) => format_number(*count).append_html_to(out),
            Self::Bytes(bytes) => format_bytes(*bytes).append_html_to(out),
            Self::Duration(ms) => format_duration(*ms).append_html_to(out),
            Self::Rate(rate) if (0.05..10.0).contains(rate) => format!("{rate:.1}/s").append_html_to(out),
            Self::Rate(rate) => (format_number(rate.round() as i64) + "/s").append_html_to(out),
            Self::Percent(percent) => {
                html! { (percent) "%" progress max="100" value=(percent) aria-hidden="true" {} }.append_html_to(out);
            }
            Self::Time(ms) => match jiff::Timestamp::from_millisecond(*ms).ok().filter(|_| *ms >= 0) {
                Some(time) => html! { time datetime=(time) { (format!("{time:.0}").replace('T', " ").replace('Z', " UTC")) } }.append_html_to(out),
                None => ms.append_html_to(out),
            },
            Self::Badge(tone, text) => html! { span.badge.(tone) { (visible(text)) } }.append_html_to(out),
            Self::Link(text, link) => match &**text {
                Self::Text(name) if name.trim().is_empty() => html! { a href=(link) { "“" (name) "”" } }.append_html_to(out),
                text => html! { a href=(link) { (text) } }.append_html_to(out),
            },
            Self::Row(cells) => html! { @for cell in cells { (cell) " " } }.append_html_to(out),
        }
    }
}

impl ToHtml for Label {
    fn append_html_to(&self, out: &mut Output) {
        self.text.append_html_to(out);
    }
}

impl ToHtml for Link {
    fn append_html_to(&self, out: &mut Output) {
        self.as_str().append_html_to(out);
    }
}

impl ToHtml for Tone {
    fn append_html_to(&self, out: &mut Output) {
        ["good", "plain", "warn", "bad"][*self as usize].append_html_to(out);
    }
}
