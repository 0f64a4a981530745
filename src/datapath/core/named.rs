/// Declares an enum together with its variants' user-facing names, so that none can be missing.
#[macro_export]
macro_rules! named {
    ($(#[$meta:meta])* $vis:vis enum $of:ident {
        $($(#[$about:meta])* $variant:ident = $name:literal,)+
    }) => {
        $(#[$meta])*
        $vis enum $of {
            $($(#[$about])* $variant,)+
        }

        impl $of {
            /// The name that users see.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }
        }
    };
}
pub use named;
