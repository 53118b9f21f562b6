# A boot sector that is the whole guest. It keeps rewriting sector 1 with two numbers: how often it has booted, and how
# often it has written since. It halts for good after an I/O error, or if the sector does not hold what it last wrote.
	.code16
	.set BUFFER, 0x8000
	.set BOOTS, BUFFER
	.set WRITES, BUFFER + 4
	.set READ, 0x42
	.set WRITE, 0x43

	xor %ax, %ax
	mov %ax, %ds
	mov %ax, %ss
	mov $0x7c00, %sp
	sti
	mov $READ, %ah
	call transfer
	incl BOOTS
	xor %ebx, %ebx
next:
	inc %ebx
	mov %ebx, WRITES
	mov $WRITE, %ah
	call transfer
	# The timer ends this pause 18 times a second.
	hlt
	movl $0, WRITES
	mov $READ, %ah
	call transfer
	cmp %ebx, WRITES
	je next
fail:
	cli
	hlt
	jmp fail

# Calls the BIOS function in %ah for the boot disk, which is still in %dl.
transfer:
	mov $0, %al
	mov $packet, %si
	int $0x13
	jc fail
	ret

# The disk address packet: its size, the number of sectors, the buffer's offset and segment, and the first sector.
packet:
	.word 16, 1, BUFFER, 0
	.quad 1

	.org 510
	.word 0xaa55
