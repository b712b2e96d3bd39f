module peers

go 1.27.0
