"""``distjob demo``: show what happens when controllers compete, die or freeze."""
