//! For each release, a program that starts a node from Rust. It must keep compiling and running unchanged.
//!
//! Each file also names the whole interface of its release, with the macros below. Only the compiler runs these checks. They cover the
//! items of `leveret::config` and `leveret::node`, and the types that those items use. A `_` stands for a type outside that interface.
//!
//! A list of fields that ends with `..`, or of variants that is followed by `_`, tolerates further members. Every other list is
//! complete, because a new member would break a program's struct literal or `match`. `docs/contributing/embedding.md` has the rules.
#![allow(
    clippy::let_underscore_must_use,
    clippy::let_unit_value,
    reason = "the checks discard their values"
)]

/// Checks a struct's public fields and their types.
macro_rules! fields {
    ($name:path { $($field:ident: $kind:ty,)* .. }) => {
        fields! { $name [] { $($field: $kind,)* } }
    };
    ($name:path { $($field:ident: $kind:ty,)* }) => {
        const _: fn() = || {
            let $name { $($field,)* } = super::any::<&$name>();
            $(let _: &$kind = $field;)*
        };
    };
    // A program can reach this struct through a field, but cannot name it.
    ($outer:path [$($access:tt)*] { $($field:ident: $kind:ty,)* }) => {
        const _: fn() = || {
            let _value = &super::any::<&$outer>() $($access)*;
            $(let _: &$kind = &_value.$field;)*
        };
    };
}

/// Checks an enum's variants and their fields.
macro_rules! variants {
    ($name:ty { $($variant:ident $(($($unnamed:ty),*))? $({ $($field:ident: $kind:ty),* })?,)* } $($wildcard:tt)?) => {
        const _: fn() = || {
            type Enum = $name;
            $(let _ = Enum::$variant $(($(super::any::<$unnamed>()),*))? $({ $($field: super::any::<$kind>()),* })?;)*
            match super::any::<Enum>() {
                $(Enum::$variant { .. } => {})*
                $($wildcard => {})?
            }
        };
    };
}

/// Checks the parameters and results of functions and methods.
macro_rules! functions {
    ($($name:path: ($($parameter:ty),*) $(.$wait:tt)? -> $result:ty;)*) => {
        $(const _: fn() = || drop(async {
            let _: $result = $name($(super::any::<$parameter>()),*) $(.$wait)?;
        });)*
    };
}

/// Checks the types of constants and statics.
macro_rules! values {
    ($($name:path: $kind:ty;)*) => {
        $(const _: fn() = || {
            let _: &$kind = &$name;
        };)*
    };
}

/// Checks that two names denote the same type.
macro_rules! aliases {
    ($($name:ty = $kind:ty;)*) => {
        $(const _: fn() = || {
            let _: Option<&$name> = None::<&$kind>;
        };)*
    };
}

/// Checks the traits that types implement.
macro_rules! traits {
    ($($name:ty: $($bound:path),*;)*) => {
        $(const _: fn() = || {
            fn check<T>() where $(T: $bound),* {}
            check::<$name>();
        };)*
    };
}

mod v0_2_0;
mod v0_3_0;
mod v0_4_0;

/// Stands for a value in code that is never run.
fn any<T>() -> T {
    unreachable!()
}
