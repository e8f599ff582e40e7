//! The macros that derive both directions of an encoding from one list of fields.

/// Encodes a structure as the listed fields, in that order.
///
/// - `name` has the default encoding of its type, and `name as F` that of the [`Format`](crate::coding::Format) `F`.
/// - `a + b as F` passes several fields to `F` as a tuple.
/// - The fields of a second list, after `+`, are not encoded here. They are read as their default, or as the value after `=`.
///
/// `fields!(T { .. })` implements [`Stored`](crate::coding::Stored) for `T`. `fields!(F for T { .. })` implements `Format<T>` for `F`.
#[macro_export]
macro_rules! fields {
    ($first:ident $(for $type:ident)? { $($name:ident $(+ $more:ident)* $(as $format:ty)?),* $(,)? }
        $(+ { $($other:ident $(= $value:expr)?),* $(,)? })?) => {
        $crate::__implement!($first $(for $type)?, This, |this, out| {
            let This { $($name, $($more,)*)* .. } = this;
            $($crate::__field!(put out, $name $(+ $more)* $(as $format)?);)*
        }, |from| {
            $($crate::__field!(get from, $name $(+ $more)* $(as $format)?);)*
            Ok(This { $($name, $($more,)*)* $($($other: $crate::__field!(default $($value)?),)*)? })
        });
    };
}

/// Encodes an enum as a tag byte, followed by the fields of that variant. The fields are listed as for [`fields!`].
///
/// A second list, after `+`, has the tags that stand for only some values of a variant. Each has a pattern in brackets and then the fields
/// that the pattern binds. The values that match a pattern after `except` have their own encoder, and must never reach this one.
#[macro_export]
macro_rules! variants {
    ($first:ident $(for $type:ident)? {
        $($tag:literal => $variant:ident
            $(($($item:ident $(+ $items:ident)* $(as $item_format:ty)?),*))?
            $({ $($name:ident $(+ $more:ident)* $(as $format:ty)?),* })?
        ),* $(,)?
    } $(+ {
        $($case_tag:literal => [$($case:tt)*] $(($($bound:ident $(+ $bounds:ident)* $(as $bound_format:ty)?),*))?),* $(,)?
    })? $(except $except:pat)?) => {
        $crate::__implement!($first $(for $type)?, This, |this, out| {
            match this {
                $($(This::$($case)* => {
                    out.push($case_tag);
                    $($($crate::__field!(put out, $bound $(+ $bounds)* $(as $bound_format)?);)*)?
                })*)?
                $(This::$variant $(($($item, $($items,)*)*))? $({ $($name, $($more,)*)* })? => {
                    out.push($tag);
                    $($($crate::__field!(put out, $item $(+ $items)* $(as $item_format)?);)*)?
                    $($($crate::__field!(put out, $name $(+ $more)* $(as $format)?);)*)?
                })*
                $($except => unreachable!("this value has its own encoder"),)?
            }
        }, |from| {
            match from.u8()? {
                $($($case_tag => {
                    $($($crate::__field!(get from, $bound $(+ $bounds)* $(as $bound_format)?);)*)?
                    Ok(This::$($case)*)
                })*)?
                $($tag => {
                    $($($crate::__field!(get from, $item $(+ $items)* $(as $item_format)?);)*)?
                    $($($crate::__field!(get from, $name $(+ $more)* $(as $format)?);)*)?
                    Ok(This::$variant $(($($item, $($items,)*)*))? $({ $($name, $($more,)*)* })?)
                })*
                other => Err($crate::coding::CodecError::UnknownTag(other)),
            }
        });
    };
}

/// Implements [`Stored`](crate::coding::Stored) for a type that is written as another, with the conversions in both directions.
#[macro_export]
macro_rules! stored_as {
    ($type:ty as $other:ty, $to:expr, $from:expr) => {
        impl $crate::coding::Stored for $type {
            #[inline]
            fn put(&self, out: &mut Vec<u8>) {
                let convert: fn(&Self) -> $other = $to;
                $crate::coding::Stored::put(&convert(self), out);
            }
            #[inline]
            fn get(
                from: &mut $crate::coding::Reader<'_>,
            ) -> Result<Self, $crate::coding::CodecError> {
                <$other as $crate::coding::Stored>::get(from).map($from)
            }
        }
    };
}

/// Implements [`Stored`](crate::coding::Stored) for structures with one unnamed field.
#[macro_export]
macro_rules! newtypes {
    ($($type:ident),*) => {$(
        impl $crate::coding::Stored for $type {
            #[inline]
            fn put(&self, out: &mut Vec<u8>) {
                let Self(inner) = self;
                $crate::__field!(put out, inner);
            }
            #[inline]
            fn get(from: &mut $crate::coding::Reader<'_>) -> Result<Self, $crate::coding::CodecError> {
                $crate::__field!(get from, inner);
                Ok(Self(inner))
            }
        }
    )*};
}

#[doc(hidden)]
#[macro_export]
macro_rules! __implement {
    ($type:ident, $alias:ident, |$this:ident, $out:ident| $put:block, |$from:ident| $get:block) => {
        const _: () = {
            type $alias = $type;
            impl $crate::coding::Stored for $type {
                fn put(&self, $out: &mut Vec<u8>) {
                    let $this = self;
                    $put
                }
                fn get($from: &mut $crate::coding::Reader<'_>) -> Result<Self, $crate::coding::CodecError> $get
            }
        };
    };
    ($format:ident for $type:ident, $alias:ident, |$this:ident, $out:ident| $put:block, |$from:ident| $get:block) => {
        const _: () = {
            type $alias = $type;
            impl $crate::coding::Format<$type> for $format {
                fn put($this: &$type, $out: &mut Vec<u8>) $put
                fn get($from: &mut $crate::coding::Reader<'_>) -> Result<$type, $crate::coding::CodecError> $get
            }
        };
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! __field {
    (put $out:ident, $name:ident) => { $crate::coding::Stored::put($name, $out) };
    (put $out:ident, $name:ident as $format:ty) => { <$format as $crate::coding::Format<_>>::put($name, $out) };
    (put $out:ident, $name:ident $(+ $more:ident)+ as $format:ty) => {
        <$format as $crate::coding::Format<_>>::put(&(*$name, $(*$more),+), $out)
    };
    (get $from:ident, $name:ident) => { let $name = $crate::coding::Stored::get($from)?; };
    (get $from:ident, $name:ident as $format:ty) => { let $name = <$format as $crate::coding::Format<_>>::get($from)?; };
    (get $from:ident, $name:ident $(+ $more:ident)+ as $format:ty) => {
        let ($name, $($more),+) = <$format as $crate::coding::Format<_>>::get($from)?;
    };
    (default) => { Default::default() };
    (default $value:expr) => { $value };
}
