//! Empty. The simulation can enable a feature of this package only if the package has a library.
