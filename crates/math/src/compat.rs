//! Hidden aliases that keep the method names of earlier releases compiling. The aliases of other items are
//! in the modules that define them.

use crate::isa::Isa;

#[doc(hidden)]
impl Isa {
    pub fn word(self) -> &'static str {
        self.name()
    }
}
