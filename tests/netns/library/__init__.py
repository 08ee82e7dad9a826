"""Programs that use the library on a real kernel, including the examples."""
