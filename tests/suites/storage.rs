//! Images on real and failing storage.
