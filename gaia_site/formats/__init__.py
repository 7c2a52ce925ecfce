"""The admin's date and time formats (`FORMAT_MODULE_PATH`)."""
