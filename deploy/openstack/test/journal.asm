; The boot sector of the tests' instances. It appends records to its own disk: sector N is filled with the number N.
; A record is read back, and only then is its number printed on the serial port, as in "#002a". After a boot it continues
; behind the last record that it finds. At the first error it prints "!" and stops.
bits 16
org 0x7c00

BUFFER equ 0x8000
SECTOR_WORDS equ 256
SERIAL_PORT equ 0x3f8
BIOS_DISK equ 0x13
READ equ 0x4200
WRITE equ 0x4300
; A tick of the timer takes 55 ms.
PAUSE_TICKS equ 4

    xor ax, ax
    mov ds, ax
    mov es, ax
    mov ss, ax
    mov sp, 0x7c00
    mov [drive], dl
    cld
    sti

find_end:
    inc word [record]
    call is_stored
    je find_end

append:
    mov ax, [record]
    call fill
    mov ax, WRITE
    call transfer
    call is_stored
    jne fail
    call report

    mov cx, PAUSE_TICKS
.pause:
    hlt
    loop .pause
    inc word [record]
    jmp append

; Reads the record, and sets the zero flag if it is right.
is_stored:
    xor ax, ax
    call fill
    mov ax, READ
    call transfer
    mov ax, [record]
    mov di, BUFFER
    mov cx, SECTOR_WORDS
    repe scasw
    ret

; Fills the buffer with AX.
fill:
    mov di, BUFFER
    mov cx, SECTOR_WORDS
    rep stosw
    ret

; Reads or writes the record's sector, as AX says.
transfer:
    mov si, packet
    mov dl, [drive]
    int BIOS_DISK
    jc fail
    ret

report:
    mov dx, SERIAL_PORT
    mov al, '#'
    out dx, al
    mov si, [record]
    mov bx, digits
    mov cx, 4
.digit:
    rol si, 4
    mov ax, si
    and al, 0xf
    xlatb
    out dx, al
    loop .digit
    mov al, `\n`
    out dx, al
    ret

fail:
    mov dx, SERIAL_PORT
    mov al, '!'
    out dx, al
    cli
    hlt

digits: db "0123456789abcdef"
drive: db 0
align 4
; The BIOS's disk address packet: its size, one sector, the buffer, and the sector's number.
packet: dw 16, 1, BUFFER, 0
record: dq 0

times 510 - ($ - $$) db 0
dw 0xaa55
