//! Names that earlier releases exported, and their replacements.
