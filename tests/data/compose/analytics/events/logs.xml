<level>warning</level>
