//! `skein cluster image-retention`: which unused images the cluster removes.

use api::duration;
use api::skein_v1::{self, Endpoint, RetentionRule};
use clap::Args;

use crate::client::Client;
use crate::commands::CommandError;
use crate::commands::durations::lifetime;

/// Time to deploy an image after building it, or to push the index of its platforms.
const DEFAULT_UNUSED_SECONDS: u64 = 3600;

#[derive(Debug, Default, Args)]
pub struct ImageRetention {
    /// 'off' withdraws --keep and --unused-for.
    #[arg(value_parser = ["off"], conflicts_with_all = ["keep", "unused_for"])]
    state: Option<String>,
    /// Remove unused images, also built, loaded and pushed ones, except this many of the newest in each repository.
    #[arg(long, value_name = "COUNT")]
    keep: Option<u32>,
    /// Remove images, also built, loaded and pushed ones, once they have been unused for this long, such as 30d.
    #[arg(long, value_name = "DURATION", value_parser = time_with_unit)]
    unused_for: Option<u64>,
    /// How long an unused image stays if it can be pulled again, such as 7d, or 'forever'.
    #[arg(long, value_name = "DURATION", value_parser = pulled_time)]
    keep_pulled: Option<PulledTime>,
}

/// Seconds, or `None` for ever.
#[derive(Debug, Clone, Copy)]
struct PulledTime(Option<u64>);

/// Other flags read `30` as seconds. Here that would delete the images of a user who meant days.
fn time_with_unit(text: &str) -> Result<u64, String> {
    if text.parse::<u64>().is_ok() {
        return Err(format!("add a unit, such as {text}d or {text}h"));
    }

    lifetime(text)
}

fn pulled_time(text: &str) -> Result<PulledTime, String> {
    if text == "forever" {
        return Ok(PulledTime(None));
    }

    let seconds = time_with_unit(text).map_err(|error| format!("{error}, or use 'forever'"))?;
    Ok(PulledTime(Some(seconds)))
}

impl ImageRetention {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let current = client.fetch(&Endpoint::GetImageRetention.path()).await?;
        let mut setting = self.applied_to(current);
        if setting != current {
            setting = client.put(&Endpoint::SetImageRetention.path(), &setting).await?;
        }

        println!("{}", describe_pulled(setting.pulled_seconds));
        println!("{}", describe_rule(setting.rule));
        Ok(())
    }

    fn applied_to(&self, mut setting: skein_v1::ImageRetention) -> skein_v1::ImageRetention {
        if let Some(PulledTime(seconds)) = self.keep_pulled {
            setting.pulled_seconds = seconds;
        }

        if self.state.is_some() {
            setting.rule = None;
        } else if self.keep.is_some() || self.unused_for.is_some() {
            let old =
                setting.rule.unwrap_or(RetentionRule { keep: 0, unused_seconds: DEFAULT_UNUSED_SECONDS });
            setting.rule = Some(RetentionRule {
                keep: self.keep.unwrap_or(old.keep),
                unused_seconds: self.unused_for.unwrap_or(old.unused_seconds),
            });
        }

        setting
    }
}

fn describe_pulled(seconds: Option<u64>) -> String {
    let Some(seconds) = seconds else { return "Pulled images are treated like loaded ones.".into() };

    format!(
        "Images that can be pulled again are removed after {} without use, or sooner under disk pressure.",
        duration::human(seconds.cast_signed())
    )
}

fn describe_rule(rule: Option<RetentionRule>) -> String {
    let Some(RetentionRule { keep, unused_seconds }) = rule else {
        return "Built, loaded and pushed images stay until you remove them.".into();
    };

    let time = duration::human(unused_seconds.cast_signed());
    let exception = match keep {
        0 => String::new(),
        _ => format!(", except the newest {keep} in each repository"),
    };

    format!(
        "All images, also built, loaded and pushed ones, are removed after {time} without use{exception}."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_change_only_their_part_of_the_setting() {
        let default = skein_v1::ImageRetention::default();
        assert_eq!(ImageRetention::default().applied_to(default), default);

        let counted = ImageRetention { keep: Some(5), ..Default::default() }.applied_to(default);
        assert_eq!(counted.rule, Some(RetentionRule { keep: 5, unused_seconds: 3600 }));

        let timed = ImageRetention { unused_for: Some(60), ..Default::default() }.applied_to(counted);
        assert_eq!(timed.rule, Some(RetentionRule { keep: 5, unused_seconds: 60 }));

        let off = ImageRetention { state: Some("off".into()), ..Default::default() };
        assert_eq!(off.applied_to(timed), default);
    }

    #[test]
    fn times_need_a_unit() {
        assert_eq!(time_with_unit("30d"), Ok(30 * 86_400));
        assert_eq!(time_with_unit("30"), Err("add a unit, such as 30d or 30h".into()));
        assert!(pulled_time("forever").unwrap().0.is_none() && pulled_time("never").is_err());
    }
}
