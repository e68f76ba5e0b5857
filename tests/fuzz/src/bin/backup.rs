#![no_main]

leveret_fuzz::target!(leveret_backup);
