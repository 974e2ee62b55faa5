//! Makes `cargo test -p CRATE` reuse the dependencies that `make run` has compiled. This crate owns
//! only a list of features, and may contain no code.
//!
//! Cargo compiles a dependency with the features that the selected crates ask for, so each
//! selection would compile most dependencies again. Every crate's tests therefore depend on this
//! crate, which asks for all features that any crate uses. No program depends on it, so a release
//! gets none of them. `cargo hakari generate` writes the list in `Cargo.toml`, and `make verify`
//! fails if it is out of date.
