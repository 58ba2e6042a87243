//! Runs the commands of the getting-started guide.
