//! The transforms that change a record's headers or its topic.

use std::sync::Arc;

use bytes::Bytes;

use super::members::{Editor, Part, Transform};
use crate::data::{Header, header_text};
use crate::settings::Settings;

pub fn drop_headers(settings: &Settings<'_>) -> Transform {
    let names = settings.required_list("headers");
    Box::new(move |record| {
        record.headers.retain(|header| !names.contains(&header.name));
        Ok(true)
    })
}

pub fn insert_header(settings: &Settings<'_>) -> Transform {
    let header = Header {
        name: settings.required("header"),
        value: Some(Bytes::from(settings.required("value.literal"))),
    };
    Box::new(move |record| {
        record.headers.push(header.clone());
        Ok(true)
    })
}

pub fn header_from(settings: &Settings<'_>, part: Part) -> Transform {
    let fields = settings.required_list("fields");
    let names = settings.required_list("headers");
    if fields.len() != names.len() {
        settings.problem("headers", "must have as many items as fields");
    }
    settings.required("operation");
    let is_move = settings.choice("operation", &["copy", "move"]) == "move";
    let mut editor = Editor::from_settings(settings).with_required_result(is_move);
    Box::new(move |record| {
        let mut headers = Vec::new();
        editor.edit(part.of(record), |members| {
            for (field, name) in fields.iter().zip(&names) {
                let datum = members.iter().find(|member| member.name == *field).map(|member| &member.datum);
                headers.push(Header {
                    name: name.clone(),
                    value: datum.and_then(|it| header_text(it.schema.as_deref(), &it.value)),
                });
            }
            members.retain(|member| !(is_move && fields.contains(&member.name)));
            Ok(())
        })?;
        record.headers.append(&mut headers);
        Ok(true)
    })
}

pub fn regex_router(settings: &Settings<'_>) -> Option<Transform> {
    let replacement = settings.required("replacement");
    let pattern = settings.pattern("regex", &settings.required("regex"))?;
    let template = template(&replacement, pattern.0.captures_len())
        .map_err(|error| settings.problem("replacement", error))
        .ok()?;
    let mut named = replacement.split("${").skip(1).map(|rest| rest.split('}').next().unwrap_or_default());
    if let Some(name) = named.find(|name| pattern.0.capture_names().all(|known| known != Some(name))) {
        settings.problem("replacement", format!("regex has no group named {name}"));
    }
    let mut last: Option<(Arc<str>, Arc<str>)> = None;
    Some(Box::new(move |record| {
        if last.as_ref().is_none_or(|(topic, _)| *topic != record.topic) {
            let routed = pattern
                .0
                .try_replacen(&record.topic, 1, template.as_str())
                .map_err(|error| error.to_string())?;
            last = Some((record.topic.clone(), routed.into()));
        }
        record.topic = last.as_ref().expect("it was set above").1.clone();
        Ok(true)
    }))
}

/// Translates Java's replacement syntax, in which `$1x` is group 1 followed by an x, and a backslash escapes.
fn template(replacement: &str, group_count: usize) -> Result<String, String> {
    let mut template = String::new();
    let mut characters = replacement.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '\\' if characters.next_if_eq(&'$').is_some() => template += "$$",
            '\\' => template.extend(characters.next()),
            '$' if characters.peek() != Some(&'{') => {
                let digit = |character: &char| character.to_digit(10).map(|digit| digit as usize);
                let first = characters.next().as_ref().and_then(digit).filter(|group| *group < group_count);
                let mut group = first.ok_or("each $ must be followed by the number of a group in regex")?;
                while let Some(longer) =
                    characters.peek().and_then(digit).map(|it| group * 10 + it).filter(|it| *it < group_count)
                {
                    group = longer;
                    characters.next();
                }
                template += &format!("${{{group}}}");
            }
            other => template.push(other),
        }
    }
    Ok(template)
}
