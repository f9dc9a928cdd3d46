//! The `topic.creation.*` settings of KIP-158, which say how to create the topics that a source writes to.

use klamm_client::NewTopic;
use klamm_util::ordered::CollectOrdered;

use crate::settings::{Config, Pattern, Settings};

const GROUP_KEYS: [&str; 4] = ["partitions", "replication.factor", "include", "exclude"];

pub struct TopicCreation {
    /// The first group that matches a topic applies.
    groups: Vec<Group>,
    default: Template,
}

struct Group {
    included: Vec<Pattern>,
    excluded: Vec<Pattern>,
    template: Template,
}

/// The broker chooses what is not set.
#[derive(Default)]
struct Template {
    partitions: Option<i16>,
    replication_factor: Option<i16>,
    configs: Config,
}

impl TopicCreation {
    pub fn from_settings(settings: &Settings<'_>) -> Self {
        let settings = settings.within("topic.creation.");
        let default = Template::from_settings(&settings.within("default."), &Template::default());

        let group = |name: String| {
            let own = settings.within(&format!("{name}."));
            let patterns =
                |key: &str| own.list(key).iter().filter_map(|text| own.pattern(key, text)).collect();
            Group {
                included: patterns("include"),
                excluded: patterns("exclude"),
                template: Template::from_settings(&own, &default),
            }
        };
        let groups =
            settings.list("groups").into_iter().filter(|name| name != "default").map(group).collect();
        Self { groups, default }
    }

    pub fn new_topic(&self, name: &str) -> NewTopic {
        let template = self.template(name);
        let topic = NewTopic::new(name)
            .partitions(template.partitions.map(i32::from))
            .replication_factor(template.replication_factor);
        template.configs.iter().fold(topic, |topic, (key, value)| topic.config(key, value))
    }

    fn template(&self, topic: &str) -> &Template {
        let is_among = |patterns: &[Pattern]| patterns.iter().any(|pattern| pattern.matches(topic));
        let group = self.groups.iter().find(|group| is_among(&group.included) && !is_among(&group.excluded));
        group.map_or(&self.default, |group| &group.template)
    }
}

impl Template {
    /// As in Java, a group inherits the two counts from `default`, but not its topic settings.
    fn from_settings(settings: &Settings<'_>, default: &Self) -> Self {
        let count = |key: &str, inherited: Option<i16>| {
            let count = settings.number(key, inherited.map_or(-1, i64::from), -1..=i16::MAX.into());
            (count > 0).then_some(count as i16)
        };
        let partitions = count("partitions", default.partitions);
        let replication_factor = count("replication.factor", default.replication_factor);

        let configs = settings.all_within("").into_iter().filter(|(key, _)| !GROUP_KEYS.contains(key));
        let configs = configs.map(|(key, value)| (key.to_owned(), value.trim().to_owned())).collect_ordered();
        Self { partitions, replication_factor, configs }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_group_applies() {
        let pairs = [
            ("default.partitions", "3"),
            ("default.retention.ms", "1"),
            ("groups", "small,shop"),
            ("small.include", "shop.a.*"),
            ("small.exclude", "shop.all"),
            ("small.partitions", "1"),
            ("shop.include", "store,shop.*"),
            ("shop.cleanup.policy", "compact"),
        ];
        let config =
            Config::from(pairs.map(|(key, value)| (format!("topic.creation.{key}"), value.to_owned())));
        let creation = TopicCreation::from_settings(&Settings::new(&config));

        for (topic, expected) in [
            ("shop.a", "Some(1) []"),
            ("shop.all", r#"Some(3) ["cleanup.policy"]"#),
            ("SHOP.a", r#"Some(3) ["retention.ms"]"#),
        ] {
            let template = creation.template(topic);
            assert_eq!(format!("{:?} {:?}", template.partitions, template.configs.keys()), expected);
        }
    }
}
