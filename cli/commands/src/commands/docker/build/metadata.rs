//! `skein build --annotation` and `--metadata-file`, in buildx's formats.

use api::reference::Reference;
use api::skein_v1::{AnnotationLevel, BuiltImage, ImageAnnotation};
use serde_json::{Value, json};

/// One flag, with an annotation for each of its levels.
#[derive(Debug, Clone)]
pub struct Annotations(pub Vec<ImageAnnotation>);

/// `[LEVEL[,LEVEL]:]KEY=VALUE`. A level of manifests can name a platform, as in `manifest[linux/arm64]`.
pub fn parse_annotation(text: &str) -> Result<Annotations, String> {
    let syntax = "use [LEVEL:]KEY=VALUE, where LEVEL is manifest, manifest-descriptor or index";
    let (name, value) = text.split_once('=').ok_or(syntax)?;
    let (levels, key) = name.split_once(':').unwrap_or(("manifest", name));
    if key.is_empty() {
        return Err(syntax.into());
    }

    let mut annotations = Vec::new();
    for level in levels.split(',') {
        let (level, platform) = match level.strip_suffix(']').and_then(|level| level.split_once('[')) {
            Some((level, platform)) => (level, Some(platform.parse()?)),
            None => (level, None),
        };
        let level = match level {
            "manifest" => AnnotationLevel::Manifest,
            "manifest-descriptor" => AnnotationLevel::ManifestDescriptor,
            "index" if platform.is_none() => AnnotationLevel::Index,
            _ => return Err(syntax.into()),
        };

        annotations.push(ImageAnnotation { level, platform, key: key.into(), value: value.into() });
    }

    Ok(Annotations(annotations))
}

pub fn document(image: &BuiltImage, tags: &[String]) -> Value {
    let mut document = json!({"containerimage.digest": image.digest()});
    if let Some(config) = &image.config {
        document["containerimage.config.digest"] = json!(config);
    }
    if let Some(descriptor) = &image.descriptor {
        document["containerimage.descriptor"] = json!(descriptor);
    }

    let names: Vec<String> =
        tags.iter().filter_map(|tag| Some(Reference::parse(tag).ok()?.to_string())).collect();
    if !names.is_empty() {
        document["image.name"] = json!(names.join(","));
    }

    document
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn annotation_has_levels_only_before_its_key() {
        let parse = |text| json!(parse_annotation(text).unwrap().0);
        assert_eq!(
            parse("url=a:b=c,d"),
            json!([{"level": "manifest", "platform": null, "key": "url", "value": "a:b=c,d"}])
        );
        assert_eq!(parse("index,manifest[linux/arm64]:a=")[1]["platform"], "linux/arm64");

        for text in ["a", "=b", "layer:a=b", "index[linux/arm64]:a=b", "manifest[x]:a=b"] {
            assert!(parse_annotation(text).is_err(), "{text}");
        }
    }
}
