"""The network layer, which turns sockets into streams of validated messages.

It frames and batches messages, enforces limits, and keeps one outbound link to each peer. It defines the handler
protocols that it calls, and knows nothing about storage or the meaning of messages. Malformed input closes one link
with a reason and never stops the node.
"""
