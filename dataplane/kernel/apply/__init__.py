"""The steps in which the kernel driver applies a plan, and the state that each of them keeps."""
