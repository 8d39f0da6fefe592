"""What all figures stand on: sizes, fonts, labels that fit, and files."""
